{{- $name := include "kvstore.name" . }}
{{- $monitoring := .Values.monitoring }}
{{- $metadata := include "kvstore.metadata" (list $ "monitoring") | fromYaml }}
{{- $_ := merge $metadata.labels $monitoring.labels }}
{{- if $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchExpressions:
      - {key: app, operator: In, values: [{{ $name }}-master, {{ $name }}-node, {{ $name }}-conductor]}
  podMetricsEndpoints:
    - {port: metrics}
{{- end }}
{{- if $monitoring.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
{{- $_ := merge $metadata.labels (dict "grafana_dashboard" "1") }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- toYaml $metadata | nindent 2 }}
data:
  kvstore.json: {{ .Files.Get "files/grafana.json" | toJson }}
{{- end }}
