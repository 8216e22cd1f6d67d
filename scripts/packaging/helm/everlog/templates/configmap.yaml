apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "everlog.name" . }}
  {{- include "everlog.metadata" . | nindent 2 }}
data:
  everlog.toml: {{ .Values.config | quote }}
  node: |
    {{- .Files.Get "files/node.sh" | trim | nindent 4 }}
  {{- if .Values.maintenance }}
  # Not in the pod template: a rolling update waits for ready pods, and none is ready without a quorum.
  maintenance: "true"
  {{- end }}
