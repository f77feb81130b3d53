{{- if gt (int .Values.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "license-node.metadata" (dict "root" .) | nindent 2 }}
spec:
  maxUnavailable: 1
  # Without the database no pod is ready, and that must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "license-node.serverLabels" . | nindent 6 }}
{{- end }}
