# The sidecars' arguments and RBAC permissions are the same as in the Azure Disk driver's chart of December 2026.
# Many flags have one dash, and VolumeSnapshots can be neither watched nor updated.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disk.csi.azure.com}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: azure-controller}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [update, patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, list]}
  - {apiGroups: [""], resources: [events], verbs: [get, list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments, volumeattachments/status], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: azure-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: azure-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: kube-system}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: kube-system}
spec:
  replicas: 1
  selector: {matchLabels: {app: controller}}
  template:
    metadata: {labels: {app: controller}}
    spec:
      serviceAccountName: controller
      hostNetwork: true
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: cloud, hostPath: {path: /var/lib/kubelet/plugins/disk.csi.azure.com}}
      containers:
        - name: driver
          image: scripted-driver:test
          env: [{name: DRIVER, value: disk.csi.azure.com}]
          volumeMounts: [{name: socket, mountPath: /csi}, {name: cloud, mountPath: /cloud}]
        - name: csi-provisioner
          image: csi-provisioner:ours
          args:
            [--csi-address=$(ADDRESS), --v=2, --leader-election, --leader-election-namespace=kube-system,
             "--feature-gates=Topology=true,VolumeAttributesClass=true", --timeout=30s, --worker-threads=100,
             --extra-create-metadata=true, --strict-topology=true, --kube-api-qps=50, --kube-api-burst=100,
             --retry-interval-max=30m]
          env: &env [{name: ADDRESS, value: /csi/csi.sock}]
          volumeMounts: &mounts [{name: socket, mountPath: /csi}]
          securityContext: &limits {capabilities: {drop: [ALL]}}
        - name: csi-attacher
          image: csi-attacher:ours
          args:
            [-csi-address=$(ADDRESS), -v=2, -leader-election, --leader-election-namespace=kube-system, -timeout=600s,
             -worker-threads=1000, -kube-api-qps=200, -kube-api-burst=400]
          env: *env
          volumeMounts: *mounts
          securityContext: *limits
        - name: csi-snapshotter
          image: csi-snapshotter:ours
          args:
            [-csi-address=$(ADDRESS), -v=2, -leader-election, --leader-election-namespace=kube-system,
             --timeout=1200s, --extra-create-metadata=true, --retry-interval-max=30m, --worker-threads=250,
             --kube-api-qps=100, --kube-api-burst=200]
          env: *env
          volumeMounts: *mounts
          securityContext: *limits
        - name: csi-resizer
          image: csi-resizer:ours
          args:
            [-csi-address=$(ADDRESS), -v=2, -leader-election, --leader-election-namespace=kube-system,
             -handle-volume-inuse-error=false,
             "--feature-gates=RecoverVolumeExpansionFailure=true,VolumeAttributesClass=true", -timeout=240s,
             --retry-interval-max=30m]
          env: *env
          volumeMounts: *mounts
          securityContext: *limits
        - name: livenessprobe
          image: livenessprobe:ours
          args: [--csi-address=/csi/csi.sock, --probe-timeout=3s, --http-endpoint=localhost:29602, --v=2]
          volumeMounts: *mounts
          securityContext: *limits
