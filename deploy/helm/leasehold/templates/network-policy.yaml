{{- $policy := .Values.networkPolicy | default dict }}
{{- if $policy.enabled }}
{{- $others := include "leasehold.otherMembers" . | fromJsonArray }}
{{- if not $policy.engines }}
  {{- fail "networkPolicy.engines is empty, so no engine would get a license: name the engines' pods or networks" }}
{{- else if and $others (not $policy.members) }}
  {{- fail (printf "networkPolicy.members is empty, so %s could not reach this release: name the other nodes' pods or networks" (first $others)) }}
{{- else if and .Values.monitoring.serviceMonitor.enabled (not $policy.monitoring) }}
  {{- fail "networkPolicy.monitoring is empty, so monitoring.serviceMonitor would get no metrics: name the pods of Prometheus" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "leasehold.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "leasehold.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Nodes and jobs. A node also checks its own addresses for engines and operators.
    - ports: [{ port: 7400 }, { port: 7401 }, { port: 7402 }]
      from:
        - podSelector:
            matchLabels: {{- include "leasehold.releaseLabels" . | nindent 14 }}
        {{- range $policy.members }}
        - {{ toJson . }}
        {{- end }}
    {{- range $senders, $port := dict "engines" 7400 "operators" 7401 "monitoring" 7403 "dashboard" 7404 }}
    {{- /* An empty `from` would admit every sender. */}}
    {{- with get $policy $senders }}
    - ports: [{ port: {{ $port }} }]
      from: {{ toJson . }}
    {{- end }}
    {{- end }}
{{- end }}
