{{- /* While pods with sidecars are replaced, those that are left need their rights. */}}
{{- define "sidecars.exist" }}
{{- $old := lookup "apps/v1" "DaemonSet" .Release.Namespace .Release.Name }}
{{- if or .Values.sidecars (contains "--csi-address=" (toJson $old)) }}yes{{ end }}
{{- end }}

{{- define "sidecars.containers" }}
- name: provisioner
  image: {{ .Values.images.provisioner }}
  args:
    - --csi-address=/csi/csi.sock
    - --node-deployment
    {{- /* The images record their PVC or VolumeSnapshot, for the metrics and for `recover-volumes`. */}}
    - --extra-create-metadata
    - --strict-topology
    - --immediate-topology=false
    - --enable-capacity
    # The capacities of a node belong to the pod, and go with it when the node is removed.
    - --capacity-ownerref-level=0
    # By default, it creates no more than five volumes a second.
    - --kube-api-qps=50
    - --kube-api-burst=100
  env:
    - name: NODE_NAME
      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    - name: NAMESPACE
      valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  resources: &sidecar
    {{- .Values.sidecarResources | default (fromYaml "requests: {cpu: 5m, memory: 32Mi}") | toYaml | nindent 4 }}
  securityContext: &strict
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
    {{- if .Values.seLinux }}
    # SELinux keeps other containers from the socket of a privileged one.
    seLinuxOptions: {type: spc_t}
    {{- end }}
  volumeMounts: &plugin
    - {name: plugin, mountPath: /csi}
- name: resizer
  image: {{ .Values.images.resizer }}
  args:
    - --csi-address=/csi/csi.sock
    - --leader-election
    # Volumes grow while they are in use. By default, it would cache all pods of the cluster.
    - --handle-volume-inuse-error=false
  resources: *sidecar
  securityContext: *strict
  volumeMounts: *plugin
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
- name: snapshotter
  image: {{ .Values.images.snapshotter }}
  args:
    - --csi-address=/csi/csi.sock
    - --node-deployment
    - --extra-create-metadata
  env:
    - name: NODE_NAME
      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  resources: *sidecar
  securityContext: *strict
  volumeMounts: *plugin
{{- end }}
{{- end }}

{{- define "sidecars.clusterRules" }}
- apiGroups: [""]
  resources: [events]
  verbs: [list, watch, create, update, patch]
- apiGroups: [storage.k8s.io]
  resources: [volumeattributesclasses]
  verbs: [get, list, watch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotclasses]
  verbs: [list, watch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [list, watch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotcontents, volumesnapshotcontents/status]
  verbs: [update]
{{- end }}

{{- define "sidecars.rules" }}
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, delete]
- apiGroups: [storage.k8s.io]
  resources: [csistoragecapacities]
  verbs: [get, update]
# The owner of the capacities
- apiGroups: [""]
  resources: [pods]
  verbs: [get]
{{- end }}
