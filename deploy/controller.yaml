# The controller pods of a CSI driver, with one csi-identity agent instead of external-provisioner, external-attacher,
# external-resizer, csi-snapshotter and livenessprobe. daemonset.yaml has the node pods.
#
# docs/guides/agent.md shows how to name the objects after your driver, create their namespace, and put your driver into
# the container "driver".
#
# csi-identity:dev is a placeholder. docs/guides/install.md shows how to build the image, and which name to use.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: disk-example-org-controller
  namespace: disk-example-org
---
# Each group of rules is complete, so you can delete the group of a controller that you do not run.
# These rules give no access to Secrets. docs/reference/rbac.md lists what Secrets and some flags need.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: disk-example-org-controller
rules:
  # All controllers
  - {apiGroups: [""], resources: [events], verbs: [list, create, patch]}

  # Provisioner
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]} # watch is for --enable-capacity
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, watch]} # if the driver attaches
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get]}

  # Attacher
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch]} # list and watch find replaced nodes
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}

  # Resizer
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list]} # unless --handle-volume-inuse-error=false
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get]}

  # Snapshotter. The resources of group snapshots are optional.
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumegroupsnapshotcontents]
    verbs: [get, list, watch, patch]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status, volumegroupsnapshotcontents/status]
    verbs: [patch]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotclasses, volumegroupsnapshotclasses]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: disk-example-org-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: disk-example-org-controller}
subjects:
  - {kind: ServiceAccount, name: disk-example-org-controller, namespace: disk-example-org}
---
# This Role covers all Leases of its namespace. In kube-system, it would include the Leases of Kubernetes itself.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: disk-example-org-controller
  namespace: disk-example-org
rules:
  # --leader-election
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
  # --enable-capacity
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: disk-example-org-controller
  namespace: disk-example-org
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: disk-example-org-controller}
subjects:
  - {kind: ServiceAccount, name: disk-example-org-controller, namespace: disk-example-org}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: disk-example-org-controller
  namespace: disk-example-org
spec:
  replicas: 2
  selector:
    matchLabels: {app: disk-example-org, component: controller}
  template:
    metadata:
      labels: {app: disk-example-org, component: controller}
    spec:
      serviceAccountName: disk-example-org-controller
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: disk-example-org, component: controller}
      securityContext:
        # The agent can open the driver's socket only if both run as the same user. Any user works for the agent.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: driver
          image: registry.example.org/driver:1.2.3
          args:
            - --endpoint=unix:///csi/csi.sock
          # The agent serves these probes. They fail if the driver's Probe hangs. If Probe calls the storage backend,
          # see docs/guides/readiness.md#health-endpoints.
          startupProbe:
            httpGet: {path: /livez, port: 22808}
            periodSeconds: 2
            failureThreshold: 150
            timeoutSeconds: 5 # longer than the agent's --probe-timeout
          livenessProbe:
            httpGet: {path: /livez, port: 22808}
            timeoutSeconds: 5
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: agent
          image: csi-identity:dev
          args:
            - agent
            - --endpoint=/csi/csi.sock
            - --controllers=provisioner,attacher,resizer,snapshotter
            - --leader-election
            - --http-endpoint=:22808
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
          ports:
            - {name: http, containerPort: 22808}
          # This probe fails if a controller is stuck. It passes on a replica that is not the leader.
          livenessProbe:
            httpGet: {path: /healthz/leader-election, port: http}
            timeoutSeconds: 5
          # An update stops at the first pod whose driver is not ready.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {}
