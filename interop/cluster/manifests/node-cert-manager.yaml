# The sidecars' arguments are the same as in cert-manager's CSI driver in December 2026.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node}
spec:
  selector: {matchLabels: {app: node}}
  template:
    metadata: {labels: {app: node}}
    spec:
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/cert-manager-csi-driver, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
      containers:
        - name: driver
          image: csi-identity:dev
          args: [serve, --name=csi.cert-manager.io, --vendor-version=1, --node-id=node-a, --endpoint=/plugin/csi.sock]
          volumeMounts: [{name: socket, mountPath: /plugin}]
          readinessProbe: {httpGet: {path: /healthz, port: 9809}, periodSeconds: 1}
        - name: csi-node-driver-registrar
          image: csi-node-driver-registrar:ours
          args:
            [-v=1, --csi-address=/plugin/csi.sock,
             --kubelet-registration-path=/var/lib/kubelet/plugins/cert-manager-csi-driver/csi.sock]
          volumeMounts: [{name: socket, mountPath: /plugin}, {name: registration, mountPath: /registration}]
          securityContext: &limits {runAsUser: 0, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
        - name: livenessprobe
          image: livenessprobe:ours
          args: [--csi-address=/plugin/csi.sock, --probe-timeout=3s, --health-port=9809, -v=1]
          volumeMounts: [{name: socket, mountPath: /plugin}]
          securityContext: *limits
