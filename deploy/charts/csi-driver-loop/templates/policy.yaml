{{- /*
With this policy, the driver on a node may:

- create, expand and delete this driver's PVs on its node, and change their metadata;
- take a pending PVC of this driver, pass its own PVC to another node, or return a PVC to the scheduler;
- report the expansion of its node's PVCs in their status. It can also write the status of a PVC of any driver if the PV
  was written by hand or created for another PVC, or if the PVC has lost its annotations;
- add and remove the finalizer that protects the source of a clone or restore. This applies to all VolumeSnapshots, all
  PVCs of this driver, and the PVCs in the previous item;
- change the status and metadata of its node's VolumeSnapshotContents, and adopt a VolumeSnapshotContent that has no
  node. It may remove the finalizer of a deleted VolumeSnapshotContent that has no node and no snapshot to delete;
- write its node's CSIStorageCapacity objects;
- write this driver's annotation on its CSINode, and remove startupTaint from its Node;
- write events in the name of this driver and its node.

With the upstream sidecars, each node may also change the size and the provisioner's finalizer of all PVs of this driver,
the status of their PVCs, the clone finalizer of any PVC, all events, and the resizer's Lease.

The policy rejects tokens that contain no node name. It does not limit reading.
*/}}
{{- /* From 1.30 on, Kubernetes has these policies, and the token of a pod names its node. With `--reuse-values`, the key
may be missing. */}}
{{- if and (ne (toString .Values.admissionPolicy) "false") (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $driver := .Values.driverName }}
{{- /* As in the driver: the prefix of a topology key has at most 63 characters. */}}
{{- $topologyKey := printf "%s%s/node" (ternary "topology." "" (le (len $driver) 54)) $driver }}
# RBAC gives the driver the same permissions on all nodes. This policy limits each pod to the objects of its node.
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
    # One resizer works for all nodes, and each provisioner sets finalizers on the objects of all nodes.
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

    # For each term in the node affinity of a volume, the nodes that the term lists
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
    # The PV was not created for this PVC, or `kubectl replace` has removed the PVC's annotations. Only the PV shows
    # the driver and the node, and a policy cannot read the PV.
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
    - message: expected the token of a pod, which contains the node name
      reason: Forbidden
      expression: variables.node != ''

    - message: a node may only create, expand and delete its own PVs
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

    # A node takes a PVC, passes its own PVC to another node, or returns a deleted node's PVC to the scheduler.
    - message: a node may only select a node for the pending PVCs of its driver, and protect the source of a clone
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
    - message: a node may only report the expansion of its own PVCs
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

    # Any node may adopt a VolumeSnapshotContent without the label, or release it if there is no snapshot to delete.
    - message: a node may only change its own VolumeSnapshotContents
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

    # The events of the sidecars do not contain a node name.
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
