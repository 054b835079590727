{{- /* Refuses mistakes that the schema does not see, and says what to do. In `helm template`, `lookup` finds nothing. */}}
{{- range $key := list "kubeletDir" "dataDir" }}
{{- $path := get $.Values $key }}
{{- if not (hasPrefix "/" $path) }}
{{- fail (printf "%s: expected an absolute path, got %q" $key $path) }}
{{- end }}
{{- end }}

{{- with .Values.startupTaint }}
{{- if not (regexMatch "^([a-z0-9.-]+/)?[A-Za-z0-9_.-]+$" .) }}
{{- fail (printf "startupTaint: expected a key without value and effect, got %q" .) }}
{{- end }}
{{- if not (include "identity.supported" $) }}
{{- fail "startupTaint: nothing would remove the taint; it needs sidecars=false and an image newer than 0.1.1" }}
{{- end }}
{{- end }}

{{- $names := dict "driverName" .Values.driverName "storageClass.name" .Values.storageClass.name }}
{{- $objects := list
  (list "rbac.authorization.k8s.io/v1" "ClusterRole" .Release.Name)
  (list "storage.k8s.io/v1" "CSIDriver" .Values.driverName)
  (list "storage.k8s.io/v1" "StorageClass" .Values.storageClass.name) }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- $names = set $names "snapshotClass.name" .Values.snapshotClass.name }}
{{- $objects = append $objects (list "snapshot.storage.k8s.io/v1" "VolumeSnapshotClass" .Values.snapshotClass.name) }}
{{- end }}
{{- range $key, $name := $names }}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$" $name) }}
{{- fail (printf "%s: expected lower-case letters, digits, dots and dashes, got %q" $key $name) }}
{{- end }}
{{- end }}

{{- if .Release.IsInstall }}
{{- $advice := "a second installation needs its own release name, driverName, dataDir, storageClass.name and snapshotClass.name" }}
{{- range $objects }}
{{- $annotations := dig "metadata" "annotations" dict (lookup (index . 0) (index . 1) "" (index . 2)) }}
{{- $release := get $annotations "meta.helm.sh/release-name" }}
{{- $namespace := get $annotations "meta.helm.sh/release-namespace" }}
{{- if and $release (ne (list $release $namespace | join "/") (list $.Release.Name $.Release.Namespace | join "/")) }}
{{- fail (printf "%s %s belongs to release %s in namespace %s; %s" (index . 1) (index . 2) $release $namespace $advice) }}
{{- end }}
{{- end }}

{{- range (lookup "apps/v1" "DaemonSet" "" "").items }}
{{- $pod := .spec.template.spec }}
{{- $same_nodes := eq (toJson ($pod.nodeSelector | default dict)) (toJson ($.Values.nodeSelector | default dict)) }}
{{- range $pod.containers }}
{{- if and $same_nodes (has (printf "--data-dir=%s" $.Values.dataDir) (.args | default list)) }}
{{- fail (printf "another installation has its volumes in %s on the same nodes; %s" $.Values.dataDir $advice) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- with lookup "storage.k8s.io/v1" "StorageClass" "" .Values.storageClass.name }}
{{- $parameters := .parameters | default dict }}
{{- $fields := dict
  "driverName" (list .provisioner $.Values.driverName)
  "storageClass.fsType" (list (get $parameters "csi.storage.k8s.io/fstype") $.Values.storageClass.fsType)
  "storageClass.thin" (list (get $parameters "thin") $.Values.storageClass.thin)
  "storageClass.reclaimPolicy" (list .reclaimPolicy $.Values.storageClass.reclaimPolicy) }}
{{- range $key, $values := $fields }}
{{- $old := first $values }}
{{- $new := last $values | toString }}
{{- if and (ne $old $new) (not (kindIs "invalid" (last $values))) }}
{{- fail (printf "%s: StorageClass %s has %q, which cannot change to %q; choose a new storageClass.name" $key $.Values.storageClass.name $old $new) }}
{{- end }}
{{- end }}
{{- end }}
