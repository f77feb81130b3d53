{{- /*
The files that `leasehold certs secret` writes. They are made once: an upgrade, or an install after an
uninstall, reads them back from the cluster.
*/ -}}
{{- if not .Values.secrets.cluster }}
{{- $name := include "leasehold.name" . }}
{{- $clusterName := include "leasehold.clusterSecret" . }}
{{- $authorityName := include "leasehold.authoritySecret" . }}
{{- $cluster := (lookup "v1" "Secret" .Release.Namespace $clusterName).data }}
{{- $authority := (lookup "v1" "Secret" .Release.Namespace $authorityName).data }}
{{- $isKept := not (empty $cluster) }}

{{- if and $cluster (not $authority) }}
  {{- fail (printf "the Secret %s is missing: create it again with the key authority.secret. To do without it, set secrets.cluster=%s and backup.enabled=false" $authorityName $clusterName) }}
{{- else if not $cluster }}
  {{- if or $authority (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
    {{- fail (printf "the Secret %s is missing, and a new one would lock out the running nodes and all engines: create it again, or name yours in secrets.cluster. For a new cluster, uninstall, and delete the Secret %s" $clusterName $authorityName) }}
  {{- end }}
  {{- with include "leasehold.otherMembers" . | fromJsonArray }}
    {{- fail (printf "members has %s, which would reject a secret that this release makes: put the cluster's secret into a Secret, and set secrets.cluster" (first .)) }}
  {{- end }}
  {{- /* Both last 30 years, as the program's do. */}}
  {{- $suffix := randAlphaNum 16 | sha256sum | trunc 8 }}
  {{- $nodes := genCA (print "Leasehold node authority " $suffix) 10950 }}
  {{- $clients := genCA (print "Leasehold client authority " $suffix) 10950 }}
  {{- $cluster = dict "cluster.secret" (print $nodes.Cert $nodes.Key $clients.Cert | b64enc) "ca.pem" (print $nodes.Cert $clients.Cert | b64enc) }}
  {{- $authority = dict "authority.secret" (print $clients.Cert $clients.Key $nodes.Cert | b64enc) }}
{{- end }}

{{- range $secret, $data := dict $clusterName $cluster $authorityName $authority }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" $ | nindent 4 }}
  annotations: {{- include "leasehold.keep" $ | nindent 4 }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}

{{- /* Helm can write no URI into a certificate, so the role is in its common name. */}}
{{- $issuer := get $authority "authority.secret" | b64dec | regexFind "-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----\\s+-----BEGIN [A-Z ]*KEY-----[^-]+-----END [A-Z ]*KEY-----" }}
{{- range $client, $role := dict "engine" "engine" "prometheus" "viewer" }}
{{- $secret := print $name "-" $client }}
{{- if ne $secret $.Values.monitoring.certificateSecret }}
{{- $data := and $isKept (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
{{- if not $data }}
  {{- $key := regexFind "(?s)-----BEGIN [A-Z ]*KEY-----.*" $issuer }}
  {{- $ca := buildCustomCert (trimSuffix $key $issuer | b64enc) (b64enc $key) }}
  {{- $issued := genSignedCertWithKey (printf "leasehold://role/%s/%s" $role $client) nil nil 10950 $ca (genPrivateKey "ecdsa") }}
  {{- /* Java reads only PKCS #8, which Helm can't write. For a P-256 key, that is a constant header before Helm's form. */}}
  {{- $der := print (b64dec "MIGTAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBHk=") (regexReplaceAll "-----[A-Z ]+-----|\\s" $issued.Key "" | b64dec) }}
  {{- $pem := printf "-----BEGIN PRIVATE KEY-----\n%s\n-----END PRIVATE KEY-----\n" (b64enc $der | wrapWith 64 "\n") }}
  {{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $pem) }}
{{- end }}
{{- if eq $client "engine" }}
  {{- /* With this, the mounted Secret is an engine's folder. */}}
  {{- $sites := "" }}
  {{- range include "leasehold.nodes" $ | fromJsonArray }}
    {{- $sites = printf "%s\"%s:7400\" = \"%s\"\n" $sites (.externalHost | default .host) .site }}
  {{- end }}
  {{- $_ := set $data "nodes.toml" (b64enc $sites) }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $secret }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" $ | nindent 4 }}
  annotations: {{- include "leasehold.keep" $ | nindent 4 }}
data: {{- set $data "ca.crt" (get $cluster "ca.pem") | toYaml | nindent 2 }}
{{- end }}
{{- end }}
---
# For engines that have a certificate of their own.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
data:
  ca.pem: {{ get $cluster "ca.pem" | b64dec | quote }}
{{- end }}
