{{- /* Whether the driver gets the options for identity, readiness and taint. With sidecars it does not use the API
server, and images up to 0.1.1 do not know the options. */}}
{{- define "identity.supported" }}
{{- $old := regexMatch ":v?0\\.1\\.1([^0-9.].*)?$" (include "csi-driver-loop.image" .) }}
{{- if not (or $old (include "sidecars" .)) }}yes{{ end }}
{{- end }}

{{- /* Pods that are being replaced need their rights to remove the annotation. */}}
{{- define "identity.published" }}
{{- $old := lookup "apps/v1" "DaemonSet" .Release.Namespace .Release.Name }}
{{- $new := and .Values.publishIdentity (include "identity.supported" .) }}
{{- if or $new (contains "--publish-identity" (toJson $old)) }}yes{{ end }}
{{- end }}
