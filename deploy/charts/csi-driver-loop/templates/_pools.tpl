{{- /* The directory of each named pool, as JSON. A null removes a pool that an earlier values file has. */}}
{{- define "csi-driver-loop.pools" }}
{{- $pools := dict }}
{{- range $name, $path := .Values.pools }}
{{- if not (kindIs "invalid" $path) }}
{{- $pools = set $pools $name (clean $path) }}
{{- end }}
{{- end }}
{{- toJson $pools }}
{{- end }}

{{- /* Whether the driver gets the node's /proc, through which it opens the pools on the node. Otherwise the container
mounts dataDir and the pools, which keeps a disk in use after the node has unmounted it. With `--reuse-values`, the key
may be missing. */}}
{{- define "csi-driver-loop.followsHost" }}
{{- if dig "followHostMounts" true .Values.AsMap }}yes{{ end }}
{{- end }}

{{- /* What such a container mounts for the pools, as a JSON list. A mount of a pool's own directory would create it on
nodes without that disk, and keep a disk in use that the node has unmounted. So these are the parents, except those
that another mount includes. */}}
{{- define "csi-driver-loop.poolMounts" }}
{{- $mounted := list (clean .Values.dataDir) (clean .Values.kubeletDir) }}
{{- $parents := list }}
{{- range include "csi-driver-loop.pools" . | fromJson }}
{{- $parents = append $parents (dir .) }}
{{- end }}
{{- $mounts := list }}
{{- range $parent := sortAlpha $parents }}
{{- $included := false }}
{{- range concat $mounted $mounts }}
{{- $included = or $included (hasPrefix (printf "%s/" (trimSuffix "/" .)) (printf "%s/" $parent)) }}
{{- end }}
{{- if not $included }}
{{- $mounts = append $mounts $parent }}
{{- end }}
{{- end }}
{{- toJson $mounts }}
{{- end }}

{{- /* `storageClass` and `storageClasses` as one JSON list. `key` says where in the values each one is. */}}
{{- define "csi-driver-loop.classes" }}
{{- $classes := list (set (deepCopy .Values.storageClass) "key" "storageClass") }}
{{- range $name, $class := .Values.storageClasses }}
{{- if kindIs "map" $class }}
{{- $defaults := dict "default" false "fsType" "ext4" "thin" false "reclaimPolicy" "Delete" }}
{{- $classes = append $classes (mergeOverwrite $defaults $class (dict "name" $name "key" (print "storageClasses." $name))) }}
{{- end }}
{{- end }}
{{- range $classes }}
{{- $_ := set . "pool" (.pool | default "default") }}
{{- end }}
{{- toJson $classes }}
{{- end }}
