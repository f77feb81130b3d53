apiVersion: v1
kind: Service
metadata:
  name: {{ include "leasehold.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "leasehold.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  # Nodes must find each other before they are ready, and running calls must find drained nodes.
  publishNotReadyAddresses: true
  selector: {{- include "leasehold.nodeLabels" . | nindent 4 }}
  # A service mesh would take a port named `http` for plain text.
  ports:
    - { name: engines, port: 7400, appProtocol: tls }
    - { name: admin, port: 7401, appProtocol: tls }
    - { name: peers, port: 7402, appProtocol: tls }
    - { name: https, port: 7403, appProtocol: tls }
