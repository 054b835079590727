{{- /* From 1.30 on, Kubernetes has these policies, and the token of a pod names its node. The values of older releases
lack the key. */}}
{{- if and (ne (toString .Values.admissionPolicy) "false") (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $driver := .Values.driverName }}
{{- /* As in the driver: the prefix of a topology key has at most 63 characters. */}}
{{- $topologyKey := printf "%s%s/node" (ternary "topology." "" (le (len $driver) 54)) $driver }}
# RBAC gives the driver the same rights on all nodes. This limits each pod to what belongs to its node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .Release.Name }}
  {{- include "csi-driver-loop.metadata" (list .) | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [persistentvolumes, persistentvolumeclaims, persistentvolumeclaims/status, nodes, events]
      - apiGroups: [storage.k8s.io]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [csistoragecapacities, csinodes]
      - apiGroups: [snapshot.storage.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [volumesnapshots, volumesnapshotcontents, volumesnapshotcontents/status]
      {{- if include "sidecars.exist" . }}
      - apiGroups: [coordination.k8s.io]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [leases]
      {{- end }}
  matchConditions:
    - name: driver
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ .Release.Name }}'
  variables:
    - name: node
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([''])[0]
    # One resizer works for all nodes, and each provisioner sets finalizers for all.
    - name: sidecars
      expression: {{ include "sidecars.exist" . | empty | not | quote }}
    - name: resource
      expression: request.resource.resource
    - name: isStatus
      expression: request.?subResource.orValue('') == 'status'
    - name: old
      expression: "dyn(request.operation == 'CREATE' ? object : oldObject)"
    - name: new
      expression: "dyn(request.operation == 'DELETE' ? oldObject : object)"

    # What the request changes, as a list such as ['spec:capacity', 'labels:app']
    {{- range $name, $path := dict "spec" "?spec" "labels" "metadata.?labels" "annotations" "metadata.?annotations" }}
    - name: {{ $name }}
      expression: >-
        [[variables.old.{{ $path }}.orValue({}), variables.new.{{ $path }}.orValue({})]].map(both,
          both[0].filter(key, !(key in both[1]) || both[0][key] != both[1][key]) +
          both[1].filter(key, !(key in both[0])))[0].map(key, '{{ $name }}:' + string(key))
    {{- end }}
    - name: finalizers
      expression: >-
        [[variables.old.metadata.?finalizers.orValue([]), variables.new.metadata.?finalizers.orValue([])]].map(both,
          both[0].filter(it, !(it in both[1])) +
          both[1].filter(it, !(it in both[0])))[0].map(it, 'finalizers:' + string(it))
    # An owner that does not exist would let the garbage collector delete the object.
    - name: changes
      expression: >-
        variables.spec + variables.labels + variables.annotations + variables.finalizers +
        (variables.old.metadata.?ownerReferences == variables.new.metadata.?ownerReferences ? [] : ['owners'])

    # For each term in the node affinity of a volume, the nodes that it names
    - name: volumeNodes
      expression: >-
        variables.old.spec.?nodeAffinity.?required.?nodeSelectorTerms.orValue([]).map(term,
          term.?matchExpressions.orValue([]).filter(it, it.key == '{{ $topologyKey }}' && it.operator == 'In')
            .map(it, it.values)[?0].orValue([]))
    - name: isClaimOfDriver
      expression: >-
        variables.old.metadata.?annotations[?'volume.kubernetes.io/storage-provisioner']
          .or(variables.old.metadata.?annotations[?'volume.beta.kubernetes.io/storage-provisioner'])
          .orValue('') == '{{ $driver }}'
    # The volume was not made for this claim, or `kubectl replace` has taken the claim's annotations. Only the volume
    # says whose it is, and a policy cannot read it.
    - name: hasUnknownVolume
      expression: >-
        has(variables.old.spec.volumeName) && (
          !variables.old.spec.volumeName.endsWith('-' + variables.old.metadata.uid) ||
          !variables.old.metadata.?annotations.orValue({}).exists(key, key.endsWith('kubernetes.io/storage-provisioner')))
    - name: isWaitingClaim
      expression: >-
        variables.isClaimOfDriver && !('pv.kubernetes.io/bind-completed' in variables.old.metadata.annotations)
    {{- range list "old" "new" }}
    - name: {{ . }}ClaimNode
      expression: variables.{{ . }}.metadata.?annotations[?'volume.kubernetes.io/selected-node'].orValue('')
    - name: {{ . }}ContentNode
      expression: variables.{{ . }}.metadata.?labels[?'snapshot.storage.kubernetes.io/managed-by'].orValue('')
    {{- end }}
  validations:
    - message: expected the token of a pod, which names its node
      reason: Forbidden
      expression: variables.node != ''

    - message: a node may only create, expand and delete its own volumes
      reason: Forbidden
      expression: >-
        variables.resource != 'persistentvolumes' ||
        variables.old.spec.?csi.?driver.orValue('') == '{{ $driver }}' && (
          request.operation == 'CREATE' ?
            size(variables.volumeNodes) == 1 && variables.volumeNodes[0] == [variables.node] :
          variables.volumeNodes.exists(nodes, variables.node in nodes) ?
            variables.spec.all(it, it == 'spec:capacity') :
          variables.sidecars && request.operation == 'UPDATE' && variables.changes.all(it, it in [
            'spec:capacity',
            'annotations:volume.alpha.kubernetes.io/pre-resize-capacity',
            'finalizers:external-provisioner.volume.kubernetes.io/finalizer']))

    # A node takes a claim, passes its own on, or gives back that of a node that is gone.
    - message: a node may only place the waiting claims of its driver, and protect the source of a clone
      reason: Forbidden
      expression: >-
        variables.resource != 'persistentvolumeclaims' || variables.isStatus || variables.changes.all(it,
          it == 'finalizers:provisioner.storage.kubernetes.io/cloning-protection' &&
            (variables.isClaimOfDriver || variables.hasUnknownVolume || variables.sidecars) ||
          it == 'annotations:volume.kubernetes.io/selected-node' && variables.isWaitingClaim && (
            variables.oldClaimNode == variables.node || variables.newClaimNode == '' ||
            variables.oldClaimNode == '' && variables.newClaimNode == variables.node) ||
          it == 'annotations:csi-identity/unplaced-reporter' && variables.isWaitingClaim &&
            variables.new.metadata.annotations[?'csi-identity/unplaced-reporter'].orValue(variables.node) == variables.node)

    # A request for the status can change the metadata too.
    - message: a node may only report the expansion of its own claims
      reason: Forbidden
      expression: >-
        variables.resource != 'persistentvolumeclaims' || !variables.isStatus ||
        size(variables.changes) == 0 &&
        variables.old.status.?phase == variables.new.status.?phase &&
        variables.old.status.?accessModes == variables.new.status.?accessModes && (
          variables.hasUnknownVolume ||
          variables.isClaimOfDriver && (variables.oldClaimNode == variables.node || variables.sidecars))

    - message: a node may only protect a VolumeSnapshot as the source of a volume
      reason: Forbidden
      expression: >-
        variables.resource != 'volumesnapshots' ||
        variables.changes.all(it, it == 'finalizers:provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection')

    # Any node may adopt a content without the label, or let it go if there is no snapshot to delete.
    - message: a node may only change its own snapshot contents
      reason: Forbidden
      expression: >-
        variables.resource != 'volumesnapshotcontents' ||
        variables.old.spec.driver == '{{ $driver }}' && (
          variables.oldContentNode == variables.node ?
            variables.newContentNode == variables.node && size(variables.spec) == 0 :
          variables.oldContentNode == '' && !variables.isStatus && variables.changes.all(it,
            it == 'labels:snapshot.storage.kubernetes.io/managed-by' && variables.newContentNode == variables.node ||
            it == 'finalizers:snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection' &&
              has(variables.old.metadata.deletionTimestamp) &&
              (variables.old.spec.deletionPolicy == 'Retain' || !variables.old.?status.?snapshotHandle.hasValue())))

    - message: a node may only publish its own capacity
      reason: Forbidden
      expression: >-
        variables.resource != 'csistoragecapacities' || [variables.old, variables.new].all(it,
          it.metadata.?labels[?'csi.storage.k8s.io/drivername'].orValue('') == '{{ $driver }}' &&
          it.?nodeTopology.?matchLabels[?'{{ $topologyKey }}'].orValue('') == variables.node)

    - message: a node may only publish the identity of its driver on its own CSINode
      reason: Forbidden
      expression: >-
        variables.resource != 'csinodes' || request.name == variables.node &&
        variables.changes.all(it, it == 'annotations:csi-identity.github.io/{{ $driver }}')

    - message: a node may only remove its own startup taint
      reason: Forbidden
      expression: >-
        variables.resource != 'nodes' || request.name == variables.node &&
        variables.changes.all(it, it == 'spec:taints') &&
        variables.old.spec.?taints.orValue([]).filter(it, it.key != '{{ .Values.startupTaint | default "" }}') ==
          variables.new.spec.?taints.orValue([])

    # The events of the sidecars do not name a node.
    - message: a node may only write events in its own name
      reason: Forbidden
      expression: >-
        variables.resource != 'events' || variables.sidecars || [variables.old, variables.new].all(it,
          it.?source.?component.orValue('') == '{{ $driver }}' && it.?source.?host.orValue('') == variables.node)

    - message: a node may only hold the lease of its resizer
      reason: Forbidden
      expression: >-
        variables.resource != 'leases' || variables.old.metadata.name == 'external-resizer-{{ replace "." "-" $driver }}'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Name }}
  {{- include "csi-driver-loop.metadata" (list .) | nindent 2 }}
spec:
  policyName: {{ .Release.Name }}
  validationActions: [Deny]
{{- end }}
