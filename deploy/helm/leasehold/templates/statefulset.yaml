{{- $name := include "leasehold.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
  annotations:
    leasehold/members: {{ .Values.replicas | quote }}
    leasehold/pod-checksum: {{ include "leasehold.nodePod" . | sha256sum | quote }}
spec:
  replicas: {{ if .Values.restore.file }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ $name }}
  # No node is ready without a quorum, so no pod may wait for another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "leasehold.nodeLabels" . | nindent 6 }}
  template: {{- include "leasehold.nodePod" . | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "leasehold.dataLabels" . | nindent 10 }}
        {{- with .Values.persistence.annotations }}
        annotations: {{- toYaml . | nindent 10 }}
        {{- end }}
      spec: {{- include "leasehold.claim" .Values.persistence | nindent 8 }}
