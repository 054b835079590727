{{- /* Labels and annotations of an object. Takes a list: the root context, then values that have `labels` or
`annotations` for this object. Later ones win. */}}
{{- define "csi-driver-loop.metadata" }}
{{- $root := first . }}
{{- $labels := dict "app.kubernetes.io/name" $root.Chart.Name "app.kubernetes.io/instance" $root.Release.Name }}
{{- $annotations := dict }}
{{- range prepend (rest .) $root.Values }}
{{- $labels = mergeOverwrite $labels (.labels | default dict) }}
{{- $annotations = mergeOverwrite $annotations (.annotations | default dict) }}
{{- end }}
{{- include "csi-driver-loop.strings" (dict "labels" $labels "annotations" $annotations) }}
{{- end }}

{{- define "csi-driver-loop.podMetadata" }}
{{- $labels := mergeOverwrite dict (.Values.labels | default dict) (.Values.podLabels | default dict) (dict "app" .Release.Name) }}
{{- include "csi-driver-loop.strings" (dict "labels" $labels "annotations" (.Values.podAnnotations | default dict)) }}
{{- end }}

{{- /* Maps as YAML, with strings where `--set` has made numbers and booleans. Leaves out what is empty or null. */}}
{{- define "csi-driver-loop.strings" }}
{{- $maps := dict }}
{{- range $field, $map := . }}
{{- range $key, $value := $map }}
{{- if not (kindIs "invalid" $value) }}
{{- $maps = set $maps $field (set (get $maps $field | default dict) $key (toString $value)) }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $maps }}
{{- end }}
