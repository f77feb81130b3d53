{{- /* A Service for each pod, because engines and nodes must reach one particular node. */ -}}
{{- $nodes := include "leasehold.nodes" . | fromJsonArray }}
{{- $service := (.Values.external).service | default dict }}
{{- $type := $service.type | default "LoadBalancer" }}
{{- if and $service.loadBalancerSourceRanges (ne $type "LoadBalancer") }}
  {{- fail "external.service.loadBalancerSourceRanges needs the type LoadBalancer" }}
{{- end }}
{{- range $ordinal, $pod := (.Values.external).pods }}
{{- $node := index $nodes $ordinal }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $node.name }}-external
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "leasehold.labels" $ | nindent 4 }}
    app.kubernetes.io/component: external
  {{- with merge dict ($pod.annotations | default dict) ($service.annotations | default dict) }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $type }}
  {{- if eq $type "LoadBalancer" }}
  # Keeps the senders' addresses, which client limits and network policies need.
  externalTrafficPolicy: Local
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  # Nodes must find each other before they are ready, and running calls must find drained nodes.
  publishNotReadyAddresses: true
  selector:
    {{- include "leasehold.nodeLabels" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $node.name }}
  # Without appProtocol, because a load balancer must not end TLS.
  ports:
    - { name: engines, port: 7400 }
    {{- if eq $node.member $node.externalHost }}
    - { name: admin, port: 7401 }
    - { name: peers, port: 7402 }
    {{- end }}
{{- end }}
