# The optional RBAC permissions of the pods in daemonset.yaml. docs/guides/agent.md has the steps.
#
# RBAC cannot limit these rules to the pod's own node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: disk-example-org-node
rules:
  # --publish-identity
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [get, list, watch, patch]}

  # Enable this rule only for --startup-taint, because it lets the pods change every Node. Of the rule above, that flag
  # needs only get.
  # - {apiGroups: [""], resources: [nodes], verbs: [list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: disk-example-org-node
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: disk-example-org-node}
subjects:
  - {kind: ServiceAccount, name: disk-example-org-node, namespace: disk-example-org}
