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

{{- /* Whether the driver gets the node's /proc, through which it opens the pools on the node. The values of older
releases lack the key, and images before 0.2.0 cannot do that. */}}
{{- define "csi-driver-loop.followsHost" }}
{{- $old := include "csi-driver-loop.isBefore020" . }}
{{- if and (dig "followHostMounts" true .Values.AsMap) (not $old) }}yes{{ end }}
{{- end }}

{{- /* Whether the container mounts dataDir and the pools. Such a mount keeps a disk in use after the node has unmounted
it, so only images get it that may be older than 0.2.0. */}}
{{- define "csi-driver-loop.mountsPools" }}
{{- $versioned := regexMatch ":v?[0-9]+\\.[0-9]+\\.[0-9]+([^0-9./][^/]*)?$" (include "csi-driver-loop.image" .) }}
{{- if not (and $versioned (include "csi-driver-loop.followsHost" .)) }}yes{{ end }}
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
