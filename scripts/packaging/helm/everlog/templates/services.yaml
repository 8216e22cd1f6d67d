apiVersion: v1
kind: Service
metadata:
  name: {{ include "everlog.name" . }}
  {{- include "everlog.metadata" . | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "everlog.selector" . | nindent 4 }}
  ports:
    - { name: api, port: 7233, targetPort: api }
    {{- if .Values.ui.enabled }}
    - { name: ui, port: 8233, targetPort: ui }
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "everlog.name" . }}-peers
  {{- include "everlog.metadata" . | nindent 2 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  # Pods must resolve each other's names before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "everlog.selector" . | nindent 4 }}
  ports:
    - { name: peer, port: 7333, targetPort: peer }
    - { name: metrics, port: 7433, targetPort: metrics }
