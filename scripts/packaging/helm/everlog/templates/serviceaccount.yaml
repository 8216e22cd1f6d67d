apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "everlog.name" . }}
  {{- include "everlog.metadata" . | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
automountServiceAccountToken: false
