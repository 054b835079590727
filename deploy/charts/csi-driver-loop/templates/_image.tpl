{{- define "csi-driver-loop.image" }}
{{- .Values.images.driver | default (printf "local.invalid/csi-driver-loop:%s" .Chart.AppVersion) }}
{{- end }}

{{- define "csi-driver-loop.isBefore020" }}
{{- if regexMatch ":v?0\\.1\\.[0-9]" (include "csi-driver-loop.image" .) }}yes{{ end }}
{{- end }}
