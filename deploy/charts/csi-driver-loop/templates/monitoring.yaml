{{- /* No check for the CRDs: Helm names the one that is missing, and `helm template` works without --api-versions. With
`--reuse-values`, these keys may be missing. */}}
{{- $monitoring := .Values.monitoring | default dict }}
{{- $podMonitor := $monitoring.podMonitor | default dict }}
{{- $rules := $monitoring.rules | default dict }}
{{- $dashboard := $monitoring.dashboard | default dict }}

{{- if $podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  {{- include "csi-driver-loop.metadata" (list . $podMonitor) | nindent 2 }}
spec:
  selector:
    matchLabels: {app: {{ .Release.Name }}}
  podMetricsEndpoints:
    - port: http
      interval: {{ $podMonitor.interval | default "15s" }}
      relabelings:
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
        # For the alert about a pod that Prometheus has never reached
        - {action: replace, targetLabel: csi_driver, replacement: {{ .Values.driverName | quote }}}
{{- end }}

{{- if $rules.enabled }}
{{- if not (or $podMonitor.enabled $rules.selector) }}
{{- fail "monitoring.rules: nothing scrapes the driver; set monitoring.podMonitor.enabled, or monitoring.rules.selector for a job of your own" }}
{{- end }}
{{- /* The Prometheus Operator names the job after the PodMonitor. */}}
{{- $selector := $rules.selector | default (printf "job=\"%s/%s\"" .Release.Namespace .Release.Name) }}
{{- $driver := printf "volume_plugin=\"kubernetes.io/csi:%s\"" .Values.driverName }}
{{- $disabled := $rules.disabled | default list }}
{{- $groups := list }}
{{- $names := list }}
{{- range $file := list "driver-rules" "pool-rules" }}
{{- range ($.Files.Get (printf "monitoring/%s.yaml" $file) | fromYaml).groups }}
{{- $enabled := list }}
{{- range .rules }}
{{- $names = append $names .alert }}
{{- if not (has .alert $disabled) }}
{{- $enabled = append $enabled (set . "expr" (.expr | replace "job=~\".+\"" $selector | replace "volume_plugin=~\"kubernetes.io/csi:.+\"" $driver)) }}
{{- end }}
{{- end }}
{{- $groups = append $groups (set . "rules" $enabled) }}
{{- end }}
{{- end }}
{{- range $disabled }}
{{- if not (has . $names) }}
{{- fail (printf "monitoring.rules.disabled: expected one of %s, got %q" (join ", " $names) .) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  {{- include "csi-driver-loop.metadata" (list . $rules) | nindent 2 }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}

{{- if $dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  namespace: {{ $dashboard.namespace | default .Release.Namespace }}
  {{- include "csi-driver-loop.metadata" (list . (dict "labels" (dict "grafana_dashboard" "1")) $dashboard) | nindent 2 }}
data:
  csi-driver-loop.json: |
    {{- .Files.Get "monitoring/dashboard.json" | trim | nindent 4 }}
{{- end }}
