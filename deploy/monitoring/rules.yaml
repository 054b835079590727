# The alerts for any CSI driver that runs with csi-identity. See docs/reference/alerts.md.
# The spec is a copy of charts/csi-driver-loop/monitoring/driver-rules.yaml, and a test compares both.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: csi-identity
spec:
  groups:
    - name: csi-driver
      rules:
        # Only these methods keep pods from starting.
        - alert: CSIStorageOutage
          expr: csi_controller_outage_objects{job=~".+", method=~"CreateVolume|Controller(Publish|Unpublish)Volume"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: Calls to a CSI driver keep failing or hanging.
            description: >-
              No {{ $labels.method }} of {{ $labels.job }} on {{ or $labels.node $labels.instance }} succeeds.
              `csi-identity status` shows the error.

        - alert: CSIStorageOutage
          expr: csi_controller_outage_objects{job=~".+", method!~"CreateVolume|Controller(Publish|Unpublish)Volume"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: Calls to a CSI driver keep failing or hanging.
            description: >-
              No {{ $labels.method }} of {{ $labels.job }} on {{ or $labels.node $labels.instance }} succeeds.
              `csi-identity status` shows the error.

        # Another replica takes over from a paused leader, so this fires only if all replicas are paused.
        - alert: CSIControllersPaused
          expr: min by (job, namespace, container) (csi_controller_paused{job=~".+"}) == 1
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: The controllers of a CSI driver wait for their driver.
            description: >-
              No replica of {{ $labels.container }} in {{ $labels.job }} is working. `csi-identity status` shows the
              reason, and the container whose log to read.

        # The kubelet's own metric covers every driver, also one that it cannot reach. It has no namespaces, so one
        # team's mistake looks like an outage. A hanging mount is retried after about four minutes.
        # A few failures are normal while many pods come and go. Successful mounts alone do not show that, because they
        # include the constant remounts of `requiresRepublish`. So the unmounts must outnumber the failures too.
        - alert: CSIMountsFailing
          expr: |-
            label_replace(
              sum by (volume_plugin, instance, node) (increase(storage_operation_duration_seconds_count{
                volume_plugin=~"kubernetes.io/csi:.+", operation_name=~"volume_mount|map_volume", status=~"fail.*"}[6m])) > 0
            unless (
              sum by (volume_plugin, instance, node) (increase(storage_operation_duration_seconds_count{
                volume_plugin=~"kubernetes.io/csi:.+", operation_name=~"volume_mount|map_volume", status=~"fail.*"}[6m]))
              < sum by (volume_plugin, instance, node) (increase(storage_operation_duration_seconds_count{
                volume_plugin=~"kubernetes.io/csi:.+", operation_name=~"volume_mount|map_volume", status="success"}[6m]))
              < sum by (volume_plugin, instance, node) (increase(storage_operation_duration_seconds_count{
                volume_plugin=~"kubernetes.io/csi:.+", operation_name=~"volume_unmount|unmap_volume", status="success"}[6m]))
            ), "driver_name", "$1", "volume_plugin", "[^:]+:(.+)")
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: A CSI driver fails to mount volumes.
            description: >-
              The kubelet on {{ or $labels.node $labels.instance }} cannot mount volumes of {{ $labels.driver_name }}.
              `csi-identity status` shows the pods and the error.

        # Needs kube-state-metrics. A CronJob that has never succeeded counts from its creation.
        - alert: CSICanaryFailing
          expr: >-
            time() - (
              max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{cronjob=~"storage-canary.*"})
              or max by (namespace, cronjob) (kube_cronjob_created{cronjob=~"storage-canary.*"})
            ) > 30 * 60
            unless on (namespace, cronjob) kube_cronjob_spec_suspend == 1
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: The storage canary has not succeeded for half an hour.
            description: >-
              The CronJob {{ $labels.namespace }}/{{ $labels.cronjob }} cannot write to a new volume. Run
              `csi-identity status`, and describe the canary's pod.

        - alert: CSIDriverNotReady
          expr: csi_plugin_ready{job=~".+"} == 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: A CSI driver is not ready.
            description: >-
              The driver of {{ $labels.job }} on {{ or $labels.node $labels.instance }} is not ready.
              Its log and /readyz show the reason.

        - alert: CSIDriverDegraded
          expr: csi_check_passing{job=~".+"} == 0 and on (job, instance) csi_plugin_ready{job=~".+"} == 1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A backend of a CSI driver is down.
            description: >-
              The check "{{ $labels.check }}" of {{ $labels.job }} fails on {{ or $labels.node $labels.instance }}.

        - alert: CSIDriverConfigInvalid
          expr: csi_identity_config_valid{job=~".+"} == 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The configuration file of csi-identity is invalid.
            description: >-
              The log of {{ $labels.job }} on {{ or $labels.node $labels.instance }} has the error.

        - alert: CSIDriverNotRegistered
          expr: csi_registration_state{job=~".+", state="registered"} == 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: A CSI driver is not registered with the kubelet.
            description: >-
              Pods on {{ or $labels.node $labels.instance }} cannot mount volumes of {{ $labels.job }}. Run
              `csi-identity doctor` on that node.

        # A job may have other targets too. A target is a driver if it has served a driver's metrics, or has the
        # label csi_driver.
        - alert: CSIDriverDown
          expr: >-
            up{job=~".+"} == 0
            and on (job, instance) (
              up{csi_driver!=""}
              or last_over_time(csi_plugin_answering{job=~".+"}[1d])
              or last_over_time(csi_registration_state{job=~".+"}[1d])
            )
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: Prometheus cannot scrape a CSI driver.
            description: >-
              The driver of {{ $labels.job }} on {{ or $labels.node $labels.instance }} is not running, or its port
              is unreachable. No other alert about this driver can fire.

        - alert: CSIDriverAbsent
          expr: absent(csi_plugin_answering{job=~".+"}) and absent(csi_registration_state{job=~".+"})
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: Prometheus has no metrics from a CSI driver.
            description: >-
              Prometheus scrapes no pod of the driver, so no other alert about the driver can fire. Check that the pods
              are running, and that Prometheus selects their PodMonitor. After a rollback, delete these rules.

        - alert: CSIDriverCallStuck
          expr: csi_driver_stuck_calls{job=~".+"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A call to a CSI driver is stuck.
            description: >-
              The driver of {{ $labels.job }} on {{ $labels.instance }} keeps a volume locked. Its log shows which volume.

        # A stuck leader gives up its Lease and tries again later, so the metric can drop to 0 for a moment.
        - alert: CSIControllerStuck
          expr: max_over_time(csi_controller_stuck{job=~".+"}[2m]) == 1
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: A controller of a CSI driver is stuck.
            description: >-
              The {{ $labels.controller }} of {{ $labels.job }} on {{ $labels.instance }} cannot use the API server.
              Its log shows the reason.

        # Prometheus renames the object's namespace to exported_namespace, because the target has a namespace label too.
        - alert: CSIObjectWaiting
          expr: csi_controller_waiting{job=~".+"} == 1
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A PVC, PV or snapshot is waiting for a CSI driver.
            description: >-
              The controller "{{ $labels.controller }}" of {{ $labels.job }} keeps failing for
              {{ with $labels.exported_namespace }}{{ . }}/{{ end }}{{ $labels.name }}.
              The object's events show the reason.
