{{- /* Pods that are being replaced need their rights to remove the annotation. */}}
{{- define "identity.published" }}
{{- $old := lookup "apps/v1" "DaemonSet" .Release.Namespace .Release.Name }}
{{- $new := and .Values.publishIdentity (not .Values.sidecars) }}
{{- if or $new (contains "--publish-identity" (toJson $old)) }}yes{{ end }}
{{- end }}
