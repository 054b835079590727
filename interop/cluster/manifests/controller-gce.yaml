# The sidecars' arguments and RBAC permissions are the same as in the GCE PD driver 1.26.
# Each sidecar has its own HTTP port, and one failed liveness probe restarts it.
apiVersion: v1
kind: Namespace
metadata: {name: pd-driver}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: pd.csi.storage.gke.io}
spec: {attachRequired: true}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: pd-driver}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pd-controller}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [update, patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pd-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pd-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: pd-driver}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pd-leases, namespace: pd-driver}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pd-leases, namespace: pd-driver}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pd-leases}
subjects: [{kind: ServiceAccount, name: controller, namespace: pd-driver}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: pd-driver}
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
        - {name: cloud, hostPath: {path: /var/lib/kubelet/plugins/pd.csi.storage.gke.io}}
      containers:
        - name: driver
          image: scripted-driver:test
          env: [{name: DRIVER, value: pd.csi.storage.gke.io}]
          volumeMounts: [{name: socket, mountPath: /csi}, {name: cloud, mountPath: /cloud}]
        - name: csi-provisioner
          image: csi-provisioner:ours
          args:
            [--csi-address=/csi/csi.sock, --v=5, --leader-election, --leader-election-namespace=$(NAMESPACE),
             --http-endpoint=:22011, --feature-gates=Topology=true, --timeout=250s, --extra-create-metadata,
             --default-fstype=ext4, --controller-publish-readonly=true]
          env: &env [{name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]
          volumeMounts: &mounts [{name: socket, mountPath: /csi}]
          ports: [{name: http, containerPort: 22011}]
          livenessProbe: &probe {httpGet: {path: /healthz/leader-election, port: http}, initialDelaySeconds: 10, failureThreshold: 1}
        - name: csi-attacher
          image: csi-attacher:ours
          args:
            [--csi-address=/csi/csi.sock, --v=5, --leader-election, --leader-election-namespace=$(NAMESPACE),
             --http-endpoint=:22012, --timeout=250s, --max-grpc-log-length=10000, --default-fstype=ext4]
          env: *env
          volumeMounts: *mounts
          ports: [{name: http, containerPort: 22012}]
          livenessProbe: *probe
        - name: csi-resizer
          image: csi-resizer:ours
          args:
            [--csi-address=/csi/csi.sock, --v=5, --leader-election, --leader-election-namespace=$(NAMESPACE),
             --http-endpoint=:22013, --handle-volume-inuse-error=false]
          env: *env
          volumeMounts: *mounts
          ports: [{name: http, containerPort: 22013}]
          livenessProbe: *probe
        - name: csi-snapshotter
          image: csi-snapshotter:ours
          args:
            [--csi-address=/csi/csi.sock, --v=5, --leader-election, --leader-election-namespace=$(NAMESPACE),
             --metrics-address=:22014, --timeout=300s, --retry-interval-max=60s]
          env: *env
          volumeMounts: *mounts
