# The sidecars' arguments are the same as in the Secrets Store driver 1.6.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node}
spec:
  selector: {matchLabels: {app: node}}
  template:
    metadata: {labels: {app: node}}
    spec:
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/csi-secrets-store, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
      containers:
        - name: driver
          image: csi-identity:dev
          args: [serve, --name=secrets-store.csi.k8s.io, --vendor-version=1, --node-id=node-a, --endpoint=/csi/csi.sock]
          volumeMounts: [{name: socket, mountPath: /csi}]
          readinessProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 1}
        - name: csi-node-driver-registrar
          image: csi-node-driver-registrar:ours
          args:
            [--v=5, --csi-address=/csi/csi.sock,
             --kubelet-registration-path=/var/lib/kubelet/plugins/csi-secrets-store/csi.sock]
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registration, mountPath: /registration}]
        - name: livenessprobe
          image: livenessprobe:ours
          args: [--csi-address=/csi/csi.sock, --probe-timeout=3s, --http-endpoint=0.0.0.0:9808, -v=2]
          volumeMounts: [{name: socket, mountPath: /csi}]
