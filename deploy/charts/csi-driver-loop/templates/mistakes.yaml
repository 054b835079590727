{{- /* Refuses mistakes that the schema does not see, and says what to do. In `helm template`, `lookup` finds nothing. */}}
{{- range $key := list "kubeletDir" "dataDir" }}
{{- $path := get $.Values $key }}
{{- if not (hasPrefix "/" $path) }}
{{- fail (printf "%s: expected an absolute path, got %q" $key $path) }}
{{- end }}
{{- end }}

{{- $pools := include "csi-driver-loop.pools" . | fromJson }}
{{- /* Each directory with volumes, and its key in the values */}}
{{- $directories := dict (clean .Values.dataDir) "dataDir" }}
{{- range $name, $path := $pools }}
{{- $key := print "pools." $name }}
{{- if eq $name "default" }}
{{- fail "pools.default: this is the name of the pool in dataDir; set dataDir, or choose another name" }}
{{- end }}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$" $name) }}
{{- fail (printf "pools: expected a name of up to 63 lower-case letters, digits and dashes, got %q" $name) }}
{{- end }}
{{- if not (hasPrefix "/" $path) }}
{{- fail (printf "%s: expected an absolute path, got %q" $key (get $.Values.pools $name)) }}
{{- end }}
{{- /* The token of the service account is in /var/run/secrets. */}}
{{- if and (not (include "csi-driver-loop.followsHost" $)) (regexMatch "^/(var|run)?$|^/(bin|csi|dev|etc|lib|lib64|proc|run/secrets|sbin|sys|usr|var/run)(/|$)" (dir $path)) }}
{{- fail (printf "%s: the driver mounts the parent of %s, and %s would hide files of its container; use a path such as /mnt/%s" $key $path (dir $path) $name) }}
{{- end }}
{{- with get $directories $path }}
{{- fail (printf "%s: %s is also the directory of %s; each pool needs its own directory" $key $path .) }}
{{- end }}
{{- $directories = set $directories $path $key }}
{{- end }}

{{- $classes := include "csi-driver-loop.classes" . | fromJsonArray }}
{{- range $classes }}
{{- if not (or (eq .pool "default") (hasKey $pools .pool)) }}
{{- fail (printf "%s.pool: expected one of %s, got %q; add it to pools" .key (prepend (keys $pools | sortAlpha) "default" | join ", ") .pool) }}
{{- end }}
{{- if and (ne .key "storageClass") (eq .name $.Values.storageClass.name) }}
{{- fail (printf "%s: storageClass.name has this name too; rename one of the two StorageClasses" .key) }}
{{- end }}
{{- end }}

{{- range $name, $class := .Values.storageClasses }}
{{- if hasKey ($class | default dict) "name" }}
{{- fail (printf "storageClasses.%s.name: the key is the name of the class; remove this field" $name) }}
{{- end }}
{{- end }}

{{- if hasKey (.Values.podLabels | default dict) "app" }}
{{- fail "podLabels.app: the DaemonSet selects its pods by this label; choose another label" }}
{{- end }}

{{- with .Values.startupTaint }}
{{- if not (regexMatch "^([a-z0-9.-]+/)?[A-Za-z0-9_.-]+$" .) }}
{{- fail (printf "startupTaint: expected a key without value and effect, got %q" .) }}
{{- end }}
{{- if $.Values.sidecars }}
{{- fail "startupTaint: nothing would remove the taint; it needs sidecars=false" }}
{{- end }}
{{- end }}

{{- $names := dict "driverName" .Values.driverName }}
{{- $objects := list
  (list "rbac.authorization.k8s.io/v1" "ClusterRole" .Release.Name)
  (list "storage.k8s.io/v1" "CSIDriver" .Values.driverName) }}
{{- range $classes }}
{{- $names = set $names (ternary "storageClass.name" .key (eq .key "storageClass")) .name }}
{{- $objects = append $objects (list "storage.k8s.io/v1" "StorageClass" .name) }}
{{- end }}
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
{{- $advice := "a second installation needs its own release name, driverName, dataDir, pools and class names" }}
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
{{- range .args }}
{{- $path := regexReplaceAll "^--(data-dir|pool=[^=]+)=" . "" }}
{{- if and $same_nodes (ne $path .) (hasKey $directories (clean $path)) }}
{{- fail (printf "another installation has its volumes in %s on the same nodes; %s" $path $advice) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- range $class := $classes }}
{{- with lookup "storage.k8s.io/v1" "StorageClass" "" $class.name }}
{{- $parameters := .parameters | default dict }}
{{- $fields := dict
  "driverName" (list .provisioner $.Values.driverName)
  (print $class.key ".pool") (list (get $parameters "pool" | default "default") $class.pool)
  (print $class.key ".fsType") (list (get $parameters "csi.storage.k8s.io/fstype") $class.fsType)
  (print $class.key ".thin") (list (get $parameters "thin") $class.thin)
  (print $class.key ".reclaimPolicy") (list .reclaimPolicy $class.reclaimPolicy) }}
{{- $name := ternary "storageClass.name" "name in storageClasses" (eq $class.key "storageClass") }}
{{- range $key, $values := $fields }}
{{- $old := first $values }}
{{- $new := last $values | toString }}
{{- if and (ne $old $new) (not (kindIs "invalid" (last $values))) }}
{{- fail (printf "%s: StorageClass %s has %q, which cannot change to %q; choose a new %s" $key $class.name $old $new $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
