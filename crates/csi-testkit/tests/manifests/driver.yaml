# A correct deployment with the upstream sidecars. Each test changes it a little.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disk.acme.io}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: fast}
provisioner: disk.acme.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: ext4
  csi.storage.k8s.io/provisioner-secret-name: login
  csi.storage.k8s.io/provisioner-secret-namespace: acme
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: daily}
driver: disk.acme.io
deletionPolicy: Delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: acme}
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, create, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: acme}
roleRef: {kind: ClusterRole, name: acme}
subjects: [{kind: ServiceAccount, name: controller, namespace: acme}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: acme, namespace: acme}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [login], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: acme, namespace: acme}
roleRef: {kind: Role, name: acme}
subjects: [{kind: ServiceAccount, name: controller}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: acme}
spec:
  replicas: 2
  template:
    spec:
      serviceAccountName: controller
      containers:
        - {name: driver, image: acme/disk:1.0.0, args: [--endpoint=unix:///csi/controller.sock], volumeMounts: &socket [{name: socket, mountPath: /csi}]}
        - {name: provisioner, image: sig-storage/csi-provisioner:v6.4.1, args: [--csi-address=$(ADDRESS), --leader-election], env: [{name: ADDRESS, value: /csi/controller.sock}], volumeMounts: *socket}
        - {name: attacher, image: sig-storage/csi-attacher:v4.13.1, args: [-csi-address, /csi/controller.sock, -leader-election], volumeMounts: *socket}
        - {name: resizer, image: sig-storage/csi-resizer:v2.0.0, args: [--leader-election=true, --csi-address=/csi/controller.sock], volumeMounts: *socket}
        - {name: snapshotter, image: sig-storage/csi-snapshotter:v8.2.0, args: [--leader-election=1, --csi-address=unix:///csi/controller.sock], volumeMounts: *socket}
      volumes: [{name: socket, emptyDir: {}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node, namespace: acme}
spec:
  template:
    spec:
      containers:
        - name: driver
          image: acme/disk:1.0.0
          env: [{name: CSI_ENDPOINT, value: "unix:///csi/csi.sock"}]
          securityContext: {privileged: true}
          ports: [{name: health, containerPort: 9808}]
          livenessProbe: {httpGet: {path: /healthz, port: health}}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
        - name: registrar
          image: sig-storage/csi-node-driver-registrar:v2.17.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/disk.acme.io/csi.sock
            - --http-endpoint=:9809
          livenessProbe: {httpGet: {path: /healthz, port: 9809}}
          volumeMounts: [{name: plugin, mountPath: /csi}, {name: registry, mountPath: /registration}]
        - {name: liveness, image: sig-storage/livenessprobe:v2.19.0, volumeMounts: [{name: plugin, mountPath: /run/csi}], args: [--csi-address=/run/csi/csi.sock]}
      volumes:
        - {name: plugin, hostPath: {path: /var/lib/kubelet/plugins/disk.acme.io/}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet}}
