# Scrapes the controllers that `csi-identity switch --metrics-port` has changed, in all namespaces.
# For another pod, add the label below, and give its port a name that starts with csi-metrics-.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: csi-identity
spec:
  namespaceSelector: {any: true}
  selector:
    matchExpressions: [{key: csi-identity/driver, operator: Exists}]
  podMetricsEndpoints:
    # Without a port, Prometheus finds one target for each port of the pod.
    - interval: 30s
      relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_port_name], regex: csi-metrics-.*}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
        # The alerts name the job, and group the replicas by it.
        - {action: replace, targetLabel: job, sourceLabels: [__meta_kubernetes_pod_label_csi_identity_driver]}
        # For the alert about a pod that Prometheus has never reached
        - {action: replace, targetLabel: csi_driver, sourceLabels: [__meta_kubernetes_pod_label_csi_identity_driver]}
