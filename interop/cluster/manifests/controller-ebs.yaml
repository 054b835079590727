# The sidecars' arguments and RBAC permissions are the same as in the AWS EBS driver 1.64.
# The containers run without root, and their Leases are limited to one namespace.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: ebs.csi.aws.com}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ebs-controller}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: ebs-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ebs-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: kube-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: ebs-leases, namespace: kube-system}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ebs-leases, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ebs-leases}
subjects: [{kind: ServiceAccount, name: controller, namespace: kube-system}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: kube-system}
spec:
  replicas: 2
  selector: {matchLabels: {app: controller}}
  template:
    metadata: {labels: {app: controller}}
    spec:
      serviceAccountName: controller
      securityContext: {fsGroup: 1000, runAsGroup: 1000, runAsUser: 1000, runAsNonRoot: true}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: cloud, hostPath: {path: /var/lib/kubelet/plugins/ebs.csi.aws.com}}
      containers:
        - name: driver
          image: scripted-driver:test
          env: [{name: DRIVER, value: ebs.csi.aws.com}]
          volumeMounts: [{name: socket, mountPath: /csi}, {name: cloud, mountPath: /cloud}]
        - name: csi-provisioner
          image: csi-provisioner:ours
          args:
            [--csi-address=$(ADDRESS), --v=2, --leader-election=true, --kube-api-qps=20, --kube-api-burst=100,
             --timeout=60s, --feature-gates=Topology=true, --extra-create-metadata, --default-fstype=ext4,
             --worker-threads=100, --retry-interval-max=30m, --feature-gates=VolumeAttributesClass=false]
          env: &env [{name: ADDRESS, value: /sockets/csi.sock}]
          volumeMounts: &mounts [{name: socket, mountPath: /sockets/}]
          securityContext: &limits {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true}
        - name: csi-attacher
          image: csi-attacher:ours
          args:
            [--csi-address=$(ADDRESS), --v=2, --leader-election=true, --kube-api-qps=20, --kube-api-burst=100,
             --timeout=6m, --worker-threads=100, --retry-interval-max=5m,
             --feature-gates=MutableCSINodeAllocatableCount=true]
          env: *env
          volumeMounts: *mounts
          securityContext: *limits
        - name: csi-snapshotter
          image: csi-snapshotter:ours
          args:
            [--csi-address=$(ADDRESS), --v=2, --leader-election=true, --kube-api-qps=20, --kube-api-burst=100,
             --extra-create-metadata, --worker-threads=100, --retry-interval-max=30m]
          env: *env
          volumeMounts: *mounts
          securityContext: *limits
        - name: csi-resizer
          image: csi-resizer:ours
          args:
            [--csi-address=$(ADDRESS), --v=2, --leader-election=true, --kube-api-qps=20, --kube-api-burst=100,
             --timeout=60s, --extra-modify-metadata, --handle-volume-inuse-error=false, --workers=100,
             --retry-interval-max=30m, --feature-gates=VolumeAttributesClass=false]
          env: *env
          volumeMounts: *mounts
          securityContext: *limits
        - name: livenessprobe
          image: livenessprobe:ours
          args: [--csi-address=/sockets/csi.sock, --probe-timeout=60s]
          volumeMounts: *mounts
          securityContext: *limits
