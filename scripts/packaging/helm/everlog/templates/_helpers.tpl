{{/* The prefix of all names. A StatefulSet with a longer name cannot create pods. */}}
{{- define "everlog.name" -}}
{{- $name := contains "everlog" .Release.Name | ternary .Release.Name (print .Release.Name "-everlog") }}
{{- $name | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "everlog.peerDomain" -}}
{{ include "everlog.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The Secret whose key `token` is the bearer token of the metrics. */}}
{{- define "everlog.tokenSecret" -}}
{{ .Values.monitoring.tokenSecret | default (print (include "everlog.name" .) "-metrics") }}
{{- end }}

{{- define "everlog.selector" -}}
app.kubernetes.io/name: everlog
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The namespace and the labels of every object. Further labels can follow. */}}
{{- define "everlog.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "everlog.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The variables that the value `env` can override. */}}
{{- define "everlog.env" -}}
# A subdirectory, because the node must own its data directory, and root owns the mount point.
EVERLOG__DATA_DIR: /var/lib/everlog/data
EVERLOG__AUTH__MODE: required
EVERLOG__API__LISTEN: "[::]:7233"
EVERLOG__API__TLS__CERTIFICATE: /etc/everlog-tls/api/tls.crt
EVERLOG__API__TLS__KEY: /etc/everlog-tls/api/tls.key
EVERLOG__PEER__LISTEN: "[::]:7333"
EVERLOG__PEER__TLS__CERTIFICATE: /etc/everlog-tls/peer/tls.crt
EVERLOG__PEER__TLS__KEY: /etc/everlog-tls/peer/tls.key
EVERLOG__PEER__TLS__AUTHORITY: /etc/everlog-tls/peer/ca.crt
EVERLOG__METRICS__LISTEN: "[::]:7433"
EVERLOG__METRICS__TOKEN_FILE: /etc/everlog-metrics/token
{{- if .Values.ui.enabled }}
EVERLOG__UI__LISTEN: "[::]:8233"
{{- end }}
{{- with .Values.backup.target }}
EVERLOG__BACKUP__TARGET: {{ quote . }}
{{- end }}
# For operator commands in `kubectl exec`.
EVERLOG_PEER: $(POD).$(PEER_DOMAIN):7333
EVERLOG_TLS_CERT: /etc/everlog-tls/peer/tls.crt
EVERLOG_TLS_KEY: /etc/everlog-tls/peer/tls.key
EVERLOG_TLS_CA: /etc/everlog-tls/peer/ca.crt
{{- end }}
