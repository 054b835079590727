# Deploys the example driver, with the image of the Dockerfile in this directory.
#
# Mount the share at /mnt/share on every node, and create the directory /mnt/share/volumes in it once. The driver does
# not create that directory, so it notices a node on which the share is not mounted.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: shared.acme.io
spec:
  attachRequired: false # every node sees the volumes already
  fsGroupPolicy: File # pods that do not run as root can write with an fsGroup
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: shared
provisioner: shared.acme.io
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shared-controller
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: shared-controller
rules:
  - {apiGroups: [""], resources: [events], verbs: [list, create, patch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: shared-controller
subjects:
  - {kind: ServiceAccount, name: shared-controller, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: shared-controller}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: shared-controller
  namespace: kube-system
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: shared-controller
  namespace: kube-system
subjects:
  - {kind: ServiceAccount, name: shared-controller, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: shared-controller}
---
# Creates and deletes volumes. It runs as root, because it deletes the files of pods.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shared-controller
  namespace: kube-system
spec:
  selector:
    matchLabels: {app: shared-controller}
  template:
    metadata:
      labels: {app: shared-controller}
    spec:
      serviceAccountName: shared-controller
      priorityClassName: system-cluster-critical
      containers:
        - name: driver
          image: shared:0.1.0
          args:
            - --controllers=provisioner
            - --http-endpoint=:9808
            - --share=/share/volumes
          livenessProbe:
            httpGet: {path: /livez, port: 9808}
            timeoutSeconds: 5 # longer than --probe-timeout
          readinessProbe:
            httpGet: {path: /readyz, port: 9808}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: share, mountPath: /share, mountPropagation: HostToContainer}
      volumes:
        - {name: socket, emptyDir: {}}
        - name: share
          hostPath: {path: /mnt/share, type: Directory}
---
# Mounts volumes for the pods on each node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: shared-node
  namespace: kube-system
spec:
  selector:
    matchLabels: {app: shared-node}
  template:
    metadata:
      labels: {app: shared-node}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: driver
          image: shared:0.1.0
          args:
            - --register
            # The socket /csi/csi.sock, as the kubelet sees it
            - --kubelet-registration-path=/var/lib/kubelet/plugins/shared.acme.io/csi.sock
            - --http-endpoint=:9808
            - --share=/share/volumes
          env:
            - name: NODE_ID
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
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
            - {name: share, mountPath: /share, mountPropagation: HostToContainer}
      volumes:
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/shared.acme.io, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: share
          hostPath: {path: /mnt/share, type: Directory}
