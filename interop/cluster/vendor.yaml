# A scripted driver in the place of Huawei's. Its Probe always says ready, and it returns Huawei's name, node ID and
# topology. The sidecars have the names and arguments of that driver's chart 4.12. Liveness is much stricter here.
apiVersion: v1
kind: Namespace
metadata: {name: huawei-csi}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: huawei-csi-node, namespace: huawei-csi}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: huawei-csi-controller, namespace: huawei-csi}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: huawei-csi-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: disk-example-org-controller}
subjects: [{kind: ServiceAccount, name: huawei-csi-controller, namespace: huawei-csi}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: vendor}
provisioner: csi.huawei.com
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: huawei-csi-node, namespace: huawei-csi}
spec:
  selector: {matchLabels: {app: huawei-csi-node}}
  template:
    metadata: {labels: {app: huawei-csi-node}}
    spec:
      hostNetwork: true
      serviceAccountName: huawei-csi-node
      containers:
        - name: huawei-csi-driver
          image: vendor/scripted-driver:1
          args:
            - --network
            - --dir=/state
            - --name=csi.huawei.com
            - '--node-id={"HostName":"node-1"}'
            - --topology=topology.kubernetes.io/protocol.iscsi=csi.huawei.com
          livenessProbe: {httpGet: {path: /healthz, port: 9800}, initialDelaySeconds: 10, periodSeconds: 2, timeoutSeconds: 3}
          volumeMounts:
            - {name: socket-dir, mountPath: /csi}
            - {name: state, mountPath: /state}
            - {name: pods, mountPath: /var/lib/kubelet/pods}
        # Sidecars of the node
        - name: liveness-probe
          image: vendor/livenessprobe:1
          args: [--csi-address=/csi/csi.sock, "--http-endpoint=[$(POD_IP)]:9800"]
          env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          volumeMounts: [{name: socket-dir, mountPath: /csi}]
        - name: csi-node-driver-registrar
          image: vendor/csi-node-driver-registrar:1
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/csi.huawei.com/csi.sock]
          volumeMounts: [{name: socket-dir, mountPath: /csi}, {name: registration-dir, mountPath: /registration}]
      volumes:
        - {name: socket-dir, hostPath: {path: /var/lib/kubelet/plugins/csi.huawei.com, type: DirectoryOrCreate}}
        - {name: registration-dir, hostPath: {path: /var/lib/kubelet/plugins_registry}}
        - {name: pods, hostPath: {path: /var/lib/kubelet/pods}}
        - {name: state, hostPath: {path: /var/lib/cluster/scripted, type: DirectoryOrCreate}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: huawei-csi-controller, namespace: huawei-csi}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: huawei-csi-controller}}
  template:
    metadata: {labels: {app: huawei-csi-controller}}
    spec:
      hostNetwork: true
      serviceAccountName: huawei-csi-controller
      containers:
        - name: huawei-csi-driver
          image: vendor/scripted-driver:1
          args: [--network, --dir=/state, --name=csi.huawei.com]
          livenessProbe: {httpGet: {path: /healthz, port: 9808}, initialDelaySeconds: 10, periodSeconds: 2, timeoutSeconds: 3}
          volumeMounts: [{name: socket-dir, mountPath: /csi}, {name: state, mountPath: /state}]
        # Sidecars of the controller
        - name: liveness-probe
          image: vendor/livenessprobe:1
          args: [--csi-address=/csi/csi.sock, "--http-endpoint=[$(POD_IP)]:9808"]
          env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
          volumeMounts: [{name: socket-dir, mountPath: /csi}]
        - name: csi-provisioner
          image: vendor/csi-provisioner:1
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=6h
            - --extra-create-metadata=true
            - --feature-gates=Topology=false
            - --volume-name-prefix=pvc
            - --kube-api-qps=5
            - --kube-api-burst=10
          volumeMounts: [{name: socket-dir, mountPath: /csi}]
        - name: csi-attacher
          image: vendor/csi-attacher:1
          args: [--csi-address=/csi/csi.sock, --kube-api-qps=5, --kube-api-burst=10]
          volumeMounts: [{name: socket-dir, mountPath: /csi}]
        - name: csi-resizer
          image: vendor/csi-resizer:1
          args: [--v=5, --csi-address=/csi/csi.sock, --handle-volume-inuse-error=false, --kube-api-qps=5, --kube-api-burst=10]
          volumeMounts: [{name: socket-dir, mountPath: /csi}]
        - name: csi-snapshotter
          image: vendor/csi-snapshotter:1
          args: [--v=5, --csi-address=/csi/csi.sock, --kube-api-qps=5, --kube-api-burst=10]
          volumeMounts: [{name: socket-dir, mountPath: /csi}]
      volumes:
        - {name: socket-dir, emptyDir: {}}
        - {name: state, hostPath: {path: /var/lib/cluster/scripted, type: DirectoryOrCreate}}
