apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "leasehold.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "leasehold.nodeLabels" . | nindent 6 }}
