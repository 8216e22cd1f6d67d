apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "everlog.name" . }}
  {{- include "everlog.metadata" . | nindent 2 }}
spec:
  # However many pods there are, any two may be the quorum of a shard.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "everlog.selector" . | nindent 6 }}
