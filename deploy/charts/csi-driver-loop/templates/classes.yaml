{{- range include "csi-driver-loop.classes" . | fromJsonArray }}
{{- $default := dict "annotations" (dict "storageclass.kubernetes.io/is-default-class" (.default | default false)) }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  {{- include "csi-driver-loop.metadata" (list $ $default .) | nindent 2 }}
provisioner: {{ $.Values.driverName }}
parameters:
  csi.storage.k8s.io/fstype: {{ .fsType }}
  thin: {{ .thin | quote }}
  {{- /* Existing classes of the default pool lack the parameter, and parameters are immutable. */}}
  {{- if ne .pool "default" }}
  pool: {{ .pool | quote }}
  {{- end }}
reclaimPolicy: {{ .reclaimPolicy }}
{{- with .mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .allowedTopologies }}
allowedTopologies: {{- toYaml . | nindent 2 }}
{{- end }}
# Volumes are created on the node that the scheduler chooses for the pod.
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
{{- end }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshotClass.name }}
  {{- include "csi-driver-loop.metadata" (list . .Values.snapshotClass) | nindent 2 }}
driver: {{ .Values.driverName }}
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
{{- end }}
