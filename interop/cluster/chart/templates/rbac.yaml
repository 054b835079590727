apiVersion: v1
kind: ServiceAccount
metadata: {name: node}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller}
---
# Enough for the upstream sidecars, which get most objects from their caches. Our controllers need more.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: scripted}
rules:
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments, volumeattachments/status], verbs: [list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: ["*"], verbs: [get, list, watch, update, patch]}
  {{- if .Values.leaderElection }}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: scripted}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: scripted}
subjects: [{kind: ServiceAccount, name: controller, namespace: {{ .Release.Namespace }}}]
