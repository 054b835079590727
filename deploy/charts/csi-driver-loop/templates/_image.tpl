{{- define "csi-driver-loop.image" }}
{{- .Values.images.driver | default (printf "local.invalid/csi-driver-loop:%s" .Chart.AppVersion) }}
{{- end }}
