{{- define "csi-driver-loop.image" }}
{{- .Values.images.driver | default (printf "ghcr.io/csi-identity/csi-driver-loop:%s" .Chart.AppVersion) }}
{{- end }}
