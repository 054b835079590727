# Deploys the example driver, with the image of the Dockerfile in this directory.
#
# The mock attaches loop devices, so it has to run on the machine of the nodes. Give each node a zone, and start the
# mock with the same names and zones:
#
#   kubectl label node NAME topology.kubernetes.io/zone=a
#   sudo ./backend.py --address NODE_IP --by-id /var/lib/mock-cloud --servers NAME=a
#
# For a real cloud, change the Secret and the lines that are marked "mock".
#
# Snapshots also need the snapshot-controller, its CRDs, and a VolumeSnapshotClass with `driver: cloud.example.com`.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: cloud.example.com
spec:
  attachRequired: true
  fsGroupPolicy: File # pods that do not run as root can write with an fsGroup
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: cloud
provisioner: cloud.example.com
parameters:
  csi.storage.k8s.io/fstype: xfs
# The volume is created in the zone of its first pod.
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
apiVersion: v1
kind: Secret
metadata:
  name: cloud
  namespace: kube-system
stringData:
  token: test-token
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cloud-controller
  namespace: kube-system
---
# If a StorageClass names a Secret, the controllers also need `get` on that Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cloud-controller
rules:
  # All controllers
  - {apiGroups: [""], resources: [events], verbs: [list, create, patch]}
  # Provisioner
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, update]}
  # Attacher
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  # Resizer
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  # Snapshotter
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cloud-controller
subjects:
  - {kind: ServiceAccount, name: cloud-controller, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cloud-controller}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cloud-controller
  namespace: kube-system
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: cloud-controller
  namespace: kube-system
subjects:
  - {kind: ServiceAccount, name: cloud-controller, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cloud-controller}
---
# The Controller service and its controllers. The replica that holds the Leases does the work.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cloud-controller
  namespace: kube-system
spec:
  replicas: 2
  selector:
    matchLabels: {app: cloud-controller}
  template:
    metadata:
      labels: {app: cloud-controller}
    spec:
      serviceAccountName: cloud-controller
      priorityClassName: system-cluster-critical
      securityContext: {runAsNonRoot: true, runAsUser: 65534, runAsGroup: 65534}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: cloud-controller}
      containers:
        - name: driver
          image: cloud:0.1.0
          args:
            - --controllers=provisioner,attacher,resizer,snapshotter
            - --http-endpoint=:9808
            - --api=http://$(NODE_IP):8080 # mock
          env:
            - name: CLOUD_TOKEN
              valueFrom: {secretKeyRef: {name: cloud, key: token}}
            - name: NODE_IP # mock
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
          livenessProbe:
            httpGet: {path: /livez, port: 9808}
            timeoutSeconds: 5 # longer than --probe-timeout
          readinessProbe:
            httpGet: {path: /readyz, port: 9808}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - {name: socket, emptyDir: {}}
---
# The Node service. It reports the zone and the attach limit of its node, and formats and mounts the disks.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cloud-node
  namespace: kube-system
spec:
  selector:
    matchLabels: {app: cloud-node}
  template:
    metadata:
      labels: {app: cloud-node}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: topology.kubernetes.io/zone, operator: Exists}]
      containers:
        - name: driver
          image: cloud:0.1.0
          args:
            - --register
            # The socket /csi/csi.sock, as the kubelet sees it
            - --kubelet-registration-path=/var/lib/kubelet/plugins/cloud.example.com/csi.sock
            - --http-endpoint=:9808
            - --api=http://$(NODE_IP):8080 # mock
            - --by-id=/mock-cloud/$(NODE_ID) # mock; a real disk appears in /dev/disk/by-id
          env:
            # The name of the server in the cloud
            - name: NODE_ID
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Since Kubernetes 1.35, a pod gets this label from its node. For an older cluster, make one DaemonSet
            # for each zone, with a nodeSelector and a fixed value.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # The cloud keeps the record of whether a disk may be formatted.
            - name: CLOUD_TOKEN
              valueFrom: {secretKeyRef: {name: cloud, key: token}}
            - name: NODE_IP # mock
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
          livenessProbe:
            httpGet: {path: /livez, port: 9808}
            timeoutSeconds: 5 # longer than --probe-timeout
          readinessProbe:
            httpGet: {path: /registrationz, port: 9808}
          securityContext:
            privileged: true # for mounts
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev} # for disks that are attached after the container has started
            - {name: mock-cloud, mountPath: /mock-cloud, readOnly: true} # mock
      volumes:
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/cloud.example.com, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: mock-cloud # mock
          hostPath: {path: /var/lib/mock-cloud, type: Directory}
