{{- if .Values.dashboard.enabled -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "leasehold.name" . }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "leasehold.labels" . | nindent 4 }}
    app.kubernetes.io/component: dashboard
  {{- with .Values.dashboard.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.dashboard.service.type }}
  # Operators need the dashboard most when no node is ready.
  publishNotReadyAddresses: true
  selector: {{- include "leasehold.nodeLabels" . | nindent 4 }}
  ports:
    - { name: dashboard, port: 7404, appProtocol: https }
{{- end }}
