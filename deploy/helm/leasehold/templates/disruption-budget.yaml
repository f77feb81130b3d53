{{- /*
Releases in one namespace share a budget, or a drain could stop a pod of each at once. Kubernetes evicts no pod
that has two budgets, so only the release that comes first among the members makes it.
*/ -}}
{{- $pods := include "leasehold.namespacePods" . | fromJsonArray }}
{{- $neighbors := include "leasehold.neighborPods" . | fromJsonArray }}
{{- $isShared := and $neighbors (ne (len $pods) (len $neighbors)) }}
{{- if not (and $isShared (has (first $pods) $neighbors)) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "leasehold.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
spec:
  {{- if $isShared }}
  {{- /* With `maxUnavailable`, Kubernetes would count only the releases that have a pod at that moment. */}}
  minAvailable: {{ sub (len $pods) 1 }}
  {{- else }}
  maxUnavailable: 1
  {{- end }}
  selector:
    {{- if $isShared }}
    matchExpressions:
      - { key: statefulset.kubernetes.io/pod-name, operator: In, values: {{ toJson $pods }} }
    {{- else }}
    matchLabels: {{- include "leasehold.nodeLabels" . | nindent 6 }}
    {{- end }}
{{- end }}
