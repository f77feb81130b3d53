{{- /* One node.toml for each pod. They differ only in the site, the name and the addresses. */ -}}
{{- define "leasehold.config" -}}
{{- $hosts := prepend .Values.extraHosts (include "leasehold.domain" .) -}}
{{- if .Values.dashboard.enabled -}}
  {{- $hosts = append $hosts (include "leasehold.dashboardHost" .) -}}
{{- end -}}
{{- /* A section may stand only once, and extraConfig may have this one. */ -}}
{{- $header := "(?m)^[ \\t]*\\[engines\\.tls\\].*" -}}
{{- $extra := regexMatch $header .Values.extraConfig | ternary "" "[engines.tls]\n\n" -}}
{{- $choice := print "[engines.tls]\nrequire_client_certificate = " (.Values.engines).requireClientCertificate -}}
{{- $extra = regexReplaceAllLiteral $header (print $extra .Values.extraConfig) $choice | trim -}}
vendor.public.pem: {{ .Values.vendor.publicKey | quote }}
{{- range $node := include "leasehold.nodes" . | fromJsonArray }}
{{ $node.name }}.toml: |
  [node]
  site = {{ quote $node.site }}
  {{- if $.Values.members }}
  name = {{ quote $node.name }}
  peer_address = "{{ $node.member }}:7402"
  {{- end }}
  {{- with $node.externalHost }}
  engine_address = "{{ . }}:7400"
  {{- end }}
  {{- if $.Values.witness }}
  witness = true
  {{- end }}
  time_zone = {{ $.Values.timeZone | quote }}
  # The volume's own folder belongs to root.
  data_dir = "/var/lib/leasehold/data"

  [cluster]
  members = {{ include "leasehold.members" $ }}
  hosts = {{ eq $node.member $node.host | ternary $hosts (append $hosts $node.host) | toJson }}
  secret_file = "cluster.secret"
  trust = ["vendor.public.pem"]

  [http]
  listen = "0.0.0.0:7403"
  tls = { require_client_certificate = {{ $.Values.monitoring.requireClientCertificate }} }
  {{- if $.Values.dashboard.enabled }}

  [dashboard]
  listen = "0.0.0.0:7404"
  {{- with $.Values.dashboard.url }}
  url = {{ toJson . }}
  {{- end }}
  {{- with $.Values.dashboard.label }}
  label = {{ toJson . }}
  {{- end }}
  {{- with $.Values.dashboard.trustedProxies }}
  trusted_proxies = {{ toJson . }}
  {{- end }}
  {{- end }}

  [log]
  level = {{ $.Values.log.level | quote }}
  format = {{ $.Values.log.format | quote }}
  {{- if $.Values.log.suppressSensitiveData }}
  suppress_sensitive_data = true
  {{- end }}
  {{- print "\n" $extra | nindent 2 }}
{{- end }}
{{- end -}}

apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "leasehold.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
data: {{- include "leasehold.config" . | nindent 2 }}
