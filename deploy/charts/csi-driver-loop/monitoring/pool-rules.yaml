# Prometheus rules for the pools of csi-driver-loop. Use them together with driver-rules.yaml.
# They need no changes. To limit them to one installation, replace each job=~".+" with its job.
groups:
  - name: csi-driver-loop
    rules:
      - alert: CSILoopPoolDown
        expr: csi_loop_pool_up{job=~".+"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A pool of csi-driver-loop is down.
          description: >-
            Pool {{ $labels.pool }} on {{ or $labels.node $labels.instance }} has the state
            {{ range printf "csi_loop_pool_state{job=%q, instance=%q, pool=%q} == 1" $labels.job $labels.instance $labels.pool | query }}{{ .Labels.state }}{{ end }}.
            Check its disk, and the driver's log.

      - alert: CSILoopPoolUnsafe
        expr: >-
          csi_loop_pool_unsafe{job=~".+"} == 1
          and csi_loop_pool_volumes{job=~".+"} + csi_loop_pool_snapshots{job=~".+"} > 0
        labels:
          severity: warning
        annotations:
          summary: Volumes are on a filesystem that can lose them.
          description: >-
            Pool {{ $labels.pool }} on {{ or $labels.node $labels.instance }} is on Btrfs, tmpfs, ramfs or an overlay.
            Replace its disk, or accept the risk with the chart value allowUnsafeFilesystem=true.

      # Volumes may take a whole disk, if the kubelet does not use that disk and all their writes fit.
      - alert: CSILoopDiskNearlyFull
        expr: >-
          csi_loop_pool_free_bytes{job=~".+"} / csi_loop_pool_size_bytes{job=~".+"} < 0.15
          unless (
            csi_loop_pool_keep_free_bytes{job=~".+"} == 0
            and csi_loop_pool_promised_bytes{job=~".+"} - csi_loop_pool_allocated_bytes{job=~".+"}
              <= csi_loop_pool_free_bytes{job=~".+"}
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The disk of a pool is nearly full.
          description: >-
            The disk of pool {{ $labels.pool }} on {{ or $labels.node $labels.instance }} has
            {{ $value | humanizePercentage }} free.

      # Preallocated volumes keep working on a full disk. This alert has no `for`, because little time may be left.
      - alert: CSILoopWritesAboutToFail
        expr: >-
          csi_loop_pool_free_bytes{job=~".+"} / csi_loop_pool_size_bytes{job=~".+"} < 0.05
          and csi_loop_pool_promised_bytes{job=~".+"} - csi_loop_pool_allocated_bytes{job=~".+"}
            > csi_loop_pool_free_bytes{job=~".+"}
        labels:
          severity: critical
        annotations:
          summary: Thin volumes are about to fill their disk.
          description: >-
            The disk of pool {{ $labels.pool }} on {{ or $labels.node $labels.instance }} has
            {{ $value | humanizePercentage }} free, and its volumes may write more than that. Their writes fail when the
            disk is full. Delete volumes or snapshots, run fstrim on thin volumes, or enlarge the disk.

      - alert: CSILoopDiskFilling
        expr: >-
          csi_loop_pool_free_bytes{job=~".+"} / csi_loop_pool_size_bytes{job=~".+"} < 0.4
          and predict_linear(csi_loop_pool_free_bytes{job=~".+"}[1h], 4 * 3600) < 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The disk of a pool will be full within four hours.
          description: >-
            The disk of pool {{ $labels.pool }} on {{ or $labels.node $labels.instance }} has
            {{ $value | humanizePercentage }} free. At the rate of the last hour, it will be full within four hours.

      # This does not compare promised bytes with the disk's size, because other files may use a part of the disk.
      - alert: CSILoopPoolOvercommitted
        expr: >-
          csi_loop_pool_promised_bytes{job=~".+"} - csi_loop_pool_allocated_bytes{job=~".+"}
          - csi_loop_pool_free_bytes{job=~".+"} > 0
        for: 15m
        labels:
          severity: info
        annotations:
          summary: The volumes of a pool may need more space than is free on the disk.
          description: >-
            Pool {{ $labels.pool }} on {{ or $labels.node $labels.instance }} needs {{ $value | humanize1024 }}B more
            free space if all its volumes are filled.
