# The sidecars' arguments are the same as in the AWS EBS driver 1.64.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node}
spec:
  selector: {matchLabels: {app: node}}
  template:
    metadata: {labels: {app: node}}
    spec:
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/ebs.csi.aws.com, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
      containers:
        - name: driver
          image: csi-identity:dev
          args: [serve, --name=ebs.csi.aws.com, --vendor-version=1, --node-id=node-a, --endpoint=/csi/csi.sock]
          volumeMounts: [{name: socket, mountPath: /csi}]
          readinessProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 1}
        - name: csi-node-driver-registrar
          image: csi-node-driver-registrar:ours
          args:
            [--csi-address=$(ADDRESS), --kubelet-registration-path=$(HOST_ADDRESS), --http-endpoint=0.0.0.0:9809,
             --v=2]
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registration, mountPath: /registration}]
          env:
            - {name: ADDRESS, value: /csi/csi.sock}
            - {name: HOST_ADDRESS, value: /var/lib/kubelet/plugins/ebs.csi.aws.com/csi.sock}
          readinessProbe: {httpGet: {path: /healthz, port: 9809}, periodSeconds: 1}
          securityContext: &limits {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true}
        - name: livenessprobe
          image: livenessprobe:ours
          args: [--csi-address=/csi/csi.sock]
          volumeMounts: [{name: socket, mountPath: /csi}]
          securityContext: *limits
