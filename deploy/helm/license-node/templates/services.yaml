{{- /* Each listener has its own Service, so that publishing one doesn't publish the others. */ -}}
{{- range $listener, $suffix := dict "clusters" "" "office" "-office" }}
{{- if or (eq $listener "clusters") $.Values.office.tlsSecret }}
{{- $values := get $.Values $listener }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "license-node.metadata" (dict "root" $ "suffix" $suffix) | nindent 2 }}
  annotations: {{- toYaml $values.service.annotations | nindent 4 }}
spec:
  type: {{ $values.service.type }}
  {{- if ne $values.service.type "ClusterIP" }}
  # Keeps the senders' addresses, for the rate limits.
  externalTrafficPolicy: Local
  {{- end }}
  {{- with $values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "license-node.serverLabels" $ | nindent 4 }}
  ports:
    - name: {{ if $values.tlsSecret }}https{{ else }}http{{ end }}
      port: {{ $values.service.port }}
      targetPort: {{ $listener }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "license-node.metadata" (dict "root" . "suffix" "-metrics") | nindent 2 }}
spec:
  clusterIP: None
  # The metrics say why a pod is not ready.
  publishNotReadyAddresses: true
  selector: {{- include "license-node.serverLabels" . | nindent 4 }}
  ports:
    - { name: metrics, port: 7501, targetPort: metrics }
