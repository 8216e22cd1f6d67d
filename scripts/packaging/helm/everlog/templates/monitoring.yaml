{{- define "everlog.monitoringMetadata" -}}
{{ include "everlog.metadata" . }}
  {{- with .Values.monitoring.labels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- if not .Values.monitoring.tokenSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (include "everlog.tokenSecret" .) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "everlog.tokenSecret" . }}
  {{- include "everlog.metadata" . | nindent 2 }}
data:
  token: {{ dig "data" "token" (randAlphaNum 43 | b64enc) $existing | quote }}
{{- end }}

{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "everlog.name" . }}
  {{- include "everlog.monitoringMetadata" . | nindent 2 }}
spec:
  # The alerts select the job `everlog`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "everlog.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: metrics
      authorization:
        credentials: { name: {{ include "everlog.tokenSecret" . }}, key: token }
      # Otherwise the Kubernetes namespace would replace the metrics' own label `namespace`.
      honorLabels: true
      relabelings:
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
{{- end }}

{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "everlog.name" . }}
  {{- include "everlog.monitoringMetadata" . | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yml" | trim | nindent 2 }}
{{- end }}

{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "everlog.name" . }}-dashboard
  {{- include "everlog.monitoringMetadata" . | nindent 2 }}
    grafana_dashboard: "1"
data:
  everlog.json: |
    {{- .Files.Get "files/dashboard.json" | trim | nindent 4 }}
{{- end }}
