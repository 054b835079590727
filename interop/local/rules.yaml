# Unit tests of the alerts, for `promtool test rules`. Each has targets or pools for which the alert must stay silent.
rule_files:
  - ../../deploy/charts/csi-driver-loop/monitoring/driver-rules.yaml
  - ../../deploy/charts/csi-driver-loop/monitoring/pool-rules.yaml
evaluation_interval: 1m

tests:
  - name: failing creations are critical, failing snapshots are a warning, and deletions work
    interval: 1m
    input_series:
      - {series: 'csi_controller_outage_objects{job="disk", instance="a", method="CreateVolume"}', values: 0 1 2x9}
      - {series: 'csi_controller_outage_objects{job="disk", instance="a", method="DeleteVolume"}', values: 0 1 1 0x8}
      - {series: 'csi_controller_outage_objects{job="disk", instance="a", method="CreateSnapshot"}', values: 3x10}
    alert_rule_test:
      - {alertname: CSIStorageOutage, eval_time: 3m}
      - alertname: CSIStorageOutage
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: disk, instance: a, method: CreateVolume}
            exp_annotations:
              summary: Calls to a CSI driver keep failing or hanging.
              description: No CreateVolume of disk on a succeeds. `csi-identity status` shows the error.
          - exp_labels: {severity: warning, job: disk, instance: a, method: CreateSnapshot}
            exp_annotations:
              summary: Calls to a CSI driver keep failing or hanging.
              description: No CreateSnapshot of disk on a succeeds. `csi-identity status` shows the error.

  - name: all replicas of a controller are paused
    interval: 1m
    input_series:
      - {series: 'csi_controller_paused{job="disk", container="provisioner", instance="a"}', values: 1x10}
      - {series: 'csi_controller_paused{job="disk", container="provisioner", instance="b"}', values: 1x10}
      - {series: 'csi_controller_paused{job="disk", container="attacher", instance="c"}', values: 1x10}
      - {series: 'csi_controller_paused{job="disk", container="attacher", instance="d"}', values: 0x10}
    alert_rule_test:
      - alertname: CSIControllersPaused
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: disk, container: provisioner}
            exp_annotations:
              summary: The controllers of a CSI driver wait for their driver.
              description: >-
                No replica of provisioner in disk is working. `csi-identity status` shows the reason, and the
                container whose log to read.

  - name: lasting mount failures fire, unless many other pods come and go
    interval: 1m
    input_series:
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="hanging", operation_name="volume_mount", status="fail-unknown"}
        values: 1 2x3 3x3 4x3 5x3
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="block", operation_name="map_volume", status="fail-unknown"}
        values: 0+1x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="brief", operation_name="volume_mount", status="fail-unknown"}
        values: 1 7 8x14
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/secret", node="secret", operation_name="volume_mount", status="fail-unknown"}
        values: 0+1x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="busy", operation_name="volume_mount", status="fail-unknown"}
        values: 0+1x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="busy", operation_name="volume_mount", status="success"}
        values: 0+20x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="busy", operation_name="volume_unmount", status="success"}
        values: 0+20x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="remounting", operation_name="volume_mount", status="fail-unknown"}
        values: 0+1x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="remounting", operation_name="volume_mount", status="success"}
        values: 0+20x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="emptying", operation_name="volume_mount", status="fail-unknown"}
        values: 0+1x16
      - series: storage_operation_duration_seconds_count{volume_plugin="kubernetes.io/csi:disk", node="emptying", operation_name="volume_unmount", status="success"}
        values: 0+20x16
    alert_rule_test:
      - alertname: CSIMountsFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, driver_name: disk, volume_plugin: "kubernetes.io/csi:disk", node: hanging}
            exp_annotations:
              summary: A CSI driver fails to mount volumes.
              description: >-
                The kubelet on hanging cannot mount volumes of disk. `csi-identity status` shows the pods and the error.
          - exp_labels: {severity: warning, driver_name: disk, volume_plugin: "kubernetes.io/csi:disk", node: block}
            exp_annotations:
              summary: A CSI driver fails to mount volumes.
              description: >-
                The kubelet on block cannot mount volumes of disk. `csi-identity status` shows the pods and the error.
          - exp_labels: {severity: warning, driver_name: disk, volume_plugin: "kubernetes.io/csi:disk", node: remounting}
            exp_annotations:
              summary: A CSI driver fails to mount volumes.
              description: >-
                The kubelet on remounting cannot mount volumes of disk. `csi-identity status` shows the pods and the error.
          - exp_labels: {severity: warning, driver_name: disk, volume_plugin: "kubernetes.io/csi:disk", node: emptying}
            exp_annotations:
              summary: A CSI driver fails to mount volumes.
              description: >-
                The kubelet on emptying cannot mount volumes of disk. `csi-identity status` shows the pods and the error.

  - name: one canary has never succeeded, one works, and one is suspended
    interval: 1m
    input_series:
      - {series: 'kube_cronjob_created{namespace="never", cronjob="storage-canary"}', values: 0x40}
      - {series: 'kube_cronjob_created{namespace="works", cronjob="storage-canary"}', values: 0x40}
      - {series: 'kube_cronjob_status_last_successful_time{namespace="works", cronjob="storage-canary"}', values: 0+60x40}
      - {series: 'kube_cronjob_created{namespace="off", cronjob="storage-canary"}', values: 0x40}
      - {series: 'kube_cronjob_spec_suspend{namespace="off", cronjob="storage-canary"}', values: 1x40}
    alert_rule_test:
      - {alertname: CSICanaryFailing, eval_time: 30m}
      - alertname: CSICanaryFailing
        eval_time: 37m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: never, cronjob: storage-canary}
            exp_annotations:
              summary: The storage canary has not succeeded for half an hour.
              description: >-
                The CronJob never/storage-canary cannot write to a new volume. Run `csi-identity status`, and
                describe the canary's pod.

  - name: not ready
    interval: 1m
    input_series:
      - {series: 'csi_plugin_ready{job="disk", instance="a", node="node-1"}', values: 1 0x10}
      - {series: 'csi_plugin_ready{job="disk", instance="restarts"}', values: 1 0 0 0 1x7}
    alert_rule_test:
      - {alertname: CSIDriverNotReady, eval_time: 3m}
      - alertname: CSIDriverNotReady
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: disk, instance: a, node: node-1}
            exp_annotations:
              summary: A CSI driver is not ready.
              description: The driver of disk on node-1 is not ready. Its log and /readyz show the reason.

  - name: a degraded backend, and an invalid file
    interval: 1m
    input_series:
      - {series: 'csi_plugin_ready{job="disk", instance="a"}', values: 1x10}
      - {series: 'csi_check_passing{job="disk", instance="a", check="array"}', values: 1x10}
      - {series: 'csi_check_passing{job="disk", instance="a", check="archive"}', values: 0x10}
      - {series: 'csi_identity_config_valid{job="disk", instance="a"}', values: 1x10}
      - {series: 'csi_plugin_ready{job="disk", instance="b"}', values: 0x10}
      - {series: 'csi_check_passing{job="disk", instance="b", check="array"}', values: 0x10}
      - {series: 'csi_identity_config_valid{job="disk", instance="b"}', values: 0x10}
    alert_rule_test:
      - alertname: CSIDriverDegraded
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: disk, instance: a, check: archive}
            exp_annotations:
              summary: A backend of a CSI driver is down.
              description: The check "archive" of disk fails on a.
      - alertname: CSIDriverConfigInvalid
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: disk, instance: b}
            exp_annotations:
              summary: The configuration file of csi-identity is invalid.
              description: The log of disk on b has the error.

  - name: not registered, for changing reasons
    interval: 1m
    input_series:
      - {series: 'csi_registration_state{job="disk", instance="a", state="registered"}', values: 0x5}
      - {series: 'csi_registration_state{job="disk", instance="a", state="refused"}', values: 1 0 1 0 1 0}
      - {series: 'csi_registration_state{job="disk", instance="b", state="registered"}', values: 1x5}
      - {series: 'csi_registration_state{job="disk", instance="b", state="refused"}', values: 0x5}
    alert_rule_test:
      - {alertname: CSIDriverNotRegistered, eval_time: 4m}
      - alertname: CSIDriverNotRegistered
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: disk, instance: a, state: registered}
            exp_annotations:
              summary: A CSI driver is not registered with the kubelet.
              description: Pods on a cannot mount volumes of disk. Run `csi-identity doctor` on that node.

  - name: down, in a job that has other programs too
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="died"}', values: 1 0x60}
      - {series: 'csi_plugin_answering{job="pods", instance="died"}', values: 1 stale}
      - {series: 'up{job="pods", instance="never", csi_driver="disk"}', values: 0x61}
      - {series: 'up{job="pods", instance="works", csi_driver="disk"}', values: 1x61}
      - {series: 'up{job="pods", instance="web"}', values: 0x61}
    alert_rule_test:
      - {alertname: CSIDriverDown, eval_time: 4m}
      - alertname: CSIDriverDown
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, job: pods, instance: died}
            exp_annotations:
              summary: Prometheus cannot scrape a CSI driver.
              description: >-
                The driver of pods on died is not running, or its port is unreachable.
                No other alert about this driver can fire.
          - exp_labels: {severity: critical, job: pods, instance: never, csi_driver: disk}
            exp_annotations:
              summary: Prometheus cannot scrape a CSI driver.
              description: >-
                The driver of pods on never is not running, or its port is unreachable.
                No other alert about this driver can fire.

  - name: a registrar that never calls Probe
    interval: 1m
    input_series:
      - {series: 'up{job="disk", instance="a"}', values: 1x20 0x20}
      - {series: 'csi_registration_state{job="disk", instance="a", state="registered"}', values: 1x20 stale}
    alert_rule_test:
      - {alertname: CSIDriverAbsent, eval_time: 20m}
      - alertname: CSIDriverDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: disk, instance: a}
            exp_annotations:
              summary: Prometheus cannot scrape a CSI driver.
              description: >-
                The driver of disk on a is not running, or its port is unreachable.
                No other alert about this driver can fire.

  - name: no target at all
    interval: 1m
    input_series:
      - {series: 'csi_plugin_answering{job="disk", instance="a"}', values: 1x14 stale}
    alert_rule_test:
      - {alertname: CSIDriverAbsent, eval_time: 24m}
      - alertname: CSIDriverAbsent
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus has no metrics from a CSI driver.
              description: >-
                Prometheus scrapes no pod of the driver, so no other alert about the driver can fire.
                Check that the pods are running, and that
                Prometheus selects their PodMonitor. After a rollback, delete these rules.

  - name: one object waits, while others take turns
    interval: 1m
    input_series:
      - series: 'csi_controller_waiting{job="disk", controller="provisioner", exported_namespace="shop", name="data"}'
        values: 1x20
      - {series: 'csi_controller_waiting{job="disk", controller="provisioner", name="first"}', values: 1x9 stale}
      - {series: 'csi_controller_waiting{job="disk", controller="provisioner", name="second"}', values: _x9 1x11}
    alert_rule_test:
      - alertname: CSIObjectWaiting
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: disk, controller: provisioner, exported_namespace: shop, name: data}
            exp_annotations:
              summary: A PVC, PV or snapshot is waiting for a CSI driver.
              description: >-
                The controller "provisioner" of disk keeps failing for shop/data. The object's events show the reason.

  - name: controller stuck
    interval: 1m
    input_series:
      - {series: 'csi_controller_stuck{job="disk", instance="a", controller="attacher"}', values: 1 1 0 1 1 0 1 1}
      - {series: 'csi_controller_stuck{job="disk", instance="b", controller="attacher"}', values: 1 1 0x5}
    alert_rule_test:
      - alertname: CSIControllerStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: disk, instance: a, controller: attacher}
            exp_annotations:
              summary: A controller of a CSI driver is stuck.
              description: >-
                The attacher of disk on a cannot use the API server. Its log shows the reason.

  - name: stuck call
    interval: 1m
    input_series:
      - {series: 'csi_driver_stuck_calls{job="disk", instance="a"}', values: 1 2x6}
      - {series: 'csi_driver_stuck_calls{job="disk", instance="b"}', values: 1 1 0x5}
    alert_rule_test:
      - alertname: CSIDriverCallStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: disk, instance: a}
            exp_annotations:
              summary: A call to a CSI driver is stuck.
              description: The driver of disk on a keeps a volume locked. Its log shows which volume.

  - name: pool down
    interval: 1m
    input_series:
      - {series: 'csi_loop_pool_up{job="loop", instance="a", pool="fast"}', values: 0x2}
      - {series: 'csi_loop_pool_state{job="loop", instance="a", pool="fast", state="hanging"}', values: 1 0 0}
      - {series: 'csi_loop_pool_state{job="loop", instance="a", pool="fast", state="missing"}', values: 0 1 1}
      - {series: 'csi_loop_pool_up{job="loop", instance="a", pool="slow"}', values: 0 1 1}
      - {series: 'csi_loop_pool_state{job="loop", instance="a", pool="slow", state="ready"}', values: 0 1 1}
    alert_rule_test:
      - {alertname: CSILoopPoolDown, eval_time: 1m}
      - alertname: CSILoopPoolDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: loop, instance: a, pool: fast}
            exp_annotations:
              summary: A pool of csi-driver-loop is down.
              description: Pool fast on a has the state missing. Check its disk, and the driver's log.

  - name: an unsafe pool that has volumes, unless the risk is accepted
    interval: 1m
    input_series:
      - {series: 'csi_loop_pool_unsafe{job="loop", instance="a", pool="btrfs"}', values: 1x1}
      - {series: 'csi_loop_pool_volumes{job="loop", instance="a", pool="btrfs"}', values: 2x1}
      - {series: 'csi_loop_pool_snapshots{job="loop", instance="a", pool="btrfs"}', values: 0x1}
      - {series: 'csi_loop_pool_unsafe{job="loop", instance="a", pool="empty"}', values: 1x1}
      - {series: 'csi_loop_pool_volumes{job="loop", instance="a", pool="empty"}', values: 0x1}
      - {series: 'csi_loop_pool_snapshots{job="loop", instance="a", pool="empty"}', values: 0x1}
      - {series: 'csi_loop_pool_unsafe{job="loop", instance="a", pool="accepted"}', values: 0x1}
      - {series: 'csi_loop_pool_volumes{job="loop", instance="a", pool="accepted"}', values: 2x1}
      - {series: 'csi_loop_pool_snapshots{job="loop", instance="a", pool="accepted"}', values: 1x1}
    alert_rule_test:
      - alertname: CSILoopPoolUnsafe
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, job: loop, instance: a, pool: btrfs}
            exp_annotations:
              summary: Volumes are on a filesystem that can lose them.
              description: >-
                Pool btrfs on a is on Btrfs, tmpfs, ramfs or an overlay.
                Replace its disk, or accept the risk with the chart value allowUnsafeFilesystem=true.

  - name: a full disk is critical only with thin volumes
    interval: 1m
    input_series:
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="thin"}', values: 100x3}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="thin"}', values: 15 14 5 4}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="thin"}', values: 85 86 95 96}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="thin"}', values: 200x3}
      - {series: 'csi_loop_pool_keep_free_bytes{job="loop", instance="a", pool="thin"}', values: 0x3}
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="thick"}', values: 100x3}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="thick"}', values: 50 50 50 0}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="thick"}', values: 50 50 50 100}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="thick"}', values: 50 50 50 100}
    alert_rule_test:
      - {alertname: CSILoopDiskNearlyFull, eval_time: 1m}
      - alertname: CSILoopDiskNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: loop, instance: a, pool: thin}
            exp_annotations:
              summary: The disk of a pool is nearly full.
              description: The disk of pool thin on a has 5% free.
      - {alertname: CSILoopWritesAboutToFail, eval_time: 2m}
      - alertname: CSILoopWritesAboutToFail
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: loop, instance: a, pool: thin}
            exp_annotations:
              summary: Thin volumes are about to fill their disk.
              description: >-
                The disk of pool thin on a has 4% free, and its volumes may write more than that. Their writes fail when
                the disk is full. Delete volumes or snapshots, run fstrim on thin volumes, or enlarge the disk.

  - name: thick volumes may fill their own disk, but not the kubelet's
    interval: 1m
    input_series:
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="own"}', values: 100x3}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="own"}', values: 5x3}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="own"}', values: 93x3}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="own"}', values: 95x3}
      - {series: 'csi_loop_pool_keep_free_bytes{job="loop", instance="a", pool="own"}', values: 0x3}
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="kubelet"}', values: 100x3}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="kubelet"}', values: 5x3}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="kubelet"}', values: 93x3}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="kubelet"}', values: 95x3}
      - {series: 'csi_loop_pool_keep_free_bytes{job="loop", instance="a", pool="kubelet"}', values: 20x3}
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="older-driver"}', values: 100x3}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="older-driver"}', values: 5x3}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="older-driver"}', values: 93x3}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="older-driver"}', values: 95x3}
    alert_rule_test:
      - alertname: CSILoopDiskNearlyFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: loop, instance: a, pool: kubelet}
            exp_annotations:
              summary: The disk of a pool is nearly full.
              description: The disk of pool kubelet on a has 5% free.
          - exp_labels: {severity: warning, job: loop, instance: a, pool: older-driver}
            exp_annotations:
              summary: The disk of a pool is nearly full.
              description: The disk of pool older-driver on a has 5% free.

  - name: filling
    interval: 1m
    input_series:
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="fast"}', values: 1000x60}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="fast"}', values: 420-2x60}
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="slow"}', values: 1000x60}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="slow"}', values: 390-1x60}
      - {series: 'csi_loop_pool_size_bytes{job="loop", instance="a", pool="new"}', values: 1000x60}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="new"}', values: 1000-8x60}
    alert_rule_test:
      - {alertname: CSILoopDiskFilling, eval_time: 25m}
      - alertname: CSILoopDiskFilling
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job: loop, instance: a, pool: fast}
            exp_annotations:
              summary: The disk of a pool will be full within four hours.
              description: >-
                The disk of pool fast on a has 30% free. At the rate of the last hour, it will be full within four hours.

  - name: overcommitted, on a disk that other files share
    interval: 1m
    input_series:
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="shared"}', values: 2048x15}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="shared"}', values: 1024x15}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="shared"}', values: 4096x15}
      - {series: 'csi_loop_pool_free_bytes{job="loop", instance="a", pool="fits"}', values: 3072x15}
      - {series: 'csi_loop_pool_allocated_bytes{job="loop", instance="a", pool="fits"}', values: 1024x15}
      - {series: 'csi_loop_pool_promised_bytes{job="loop", instance="a", pool="fits"}', values: 4096x15}
    alert_rule_test:
      - {alertname: CSILoopPoolOvercommitted, eval_time: 14m}
      - alertname: CSILoopPoolOvercommitted
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: info, job: loop, instance: a, pool: shared}
            exp_annotations:
              summary: The volumes of a pool may need more space than is free on the disk.
              description: Pool shared on a needs 1kiB more free space if all its volumes are filled.
