{{- /* Rejects ordinary mistakes before anything changes. values.schema.json checks names and types. */ -}}
{{- $namespace := .Release.Namespace -}}

{{- if not .Values.keys.secret -}}
  {{- fail "keys.secret is missing: name the Secret with the keys from `license-node init`, or in an upgrade add --reset-then-reuse-values" -}}
{{- else if and (gt (int .Values.replicas) 1) (not .Values.postgresql.secret) -}}
  {{- fail "several replicas need PostgreSQL: set postgresql.secret" -}}
{{- else if and (ne .Values.office.service.type "ClusterIP") (not .Values.office.tlsSecret) -}}
  {{- fail "office.service needs office.tlsSecret, because tokens and cookies must not travel in plain text" -}}
{{- else if and .Values.backup.existingClaim (eq .Values.backup.existingClaim .Values.persistence.existingClaim) -}}
  {{- fail "backup.existingClaim is the database's own claim, so both would be lost together: name another" -}}
{{- end -}}
{{- range .Values.extraArgs -}}
  {{- with regexFind "^--(database|dir|listen|metrics|office)(=|$)" . -}}
    {{- fail (printf "extraArgs has %s, which the chart sets: see postgresql, clusters and office in values.yaml" (trimSuffix "=" .)) -}}
  {{- end -}}
{{- end -}}

{{- /* The other checks need a cluster, which `helm template` lacks. Each namespace has this ConfigMap. */ -}}
{{- if lookup "v1" "ConfigMap" $namespace "kube-root-ca.crt" -}}
  {{- range list
    (list "keys.secret" .Values.keys.secret "key-set.json")
    (list "postgresql.secret" .Values.postgresql.secret .Values.postgresql.key)
    (list "clusters.tlsSecret" .Values.clusters.tlsSecret "tls.crt" "tls.key")
    (list "office.tlsSecret" .Values.office.tlsSecret "tls.crt" "tls.key")
    (list "caSecret" .Values.caSecret "ca.crt")
    (list "extraEnvSecret" .Values.extraEnvSecret)
    (list "extraFilesSecret" .Values.extraFilesSecret)
  -}}
    {{- $value := index . 0 -}}
    {{- $name := index . 1 -}}
    {{- if $name -}}
      {{- $secret := lookup "v1" "Secret" $namespace $name -}}
      {{- if not $secret -}}
        {{- fail (printf "%s: the namespace %s has no Secret %s" $value $namespace $name) -}}
      {{- else if dig "data" "root.private.pem" "" $secret -}}
        {{- fail (printf "%s: the Secret %s has root.private.pem: keep that key offline, and create the Secret without it" $value $name) -}}
      {{- end -}}
      {{- range rest (rest .) -}}
        {{- if not (dig "data" . "" $secret) -}}
          {{- fail (printf "%s: the Secret %s has no key %s" $value $name .) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}

  {{- $database := include "license-node.database" . -}}
  {{- $running := lookup "apps/v1" "Deployment" $namespace (include "license-node.name" .) | dig "metadata" "annotations" dict -}}
  {{- if and (eq (get $running "leasehold/maintenance") "false") (ne (get $running "leasehold/database") $database) -}}
    {{- fail (printf "the servers would change to %s without their data: first upgrade with only maintenance=true, and move the data" $database) -}}
  {{- end -}}

  {{- $isMonitored := or .Values.monitoring.serviceMonitor.enabled .Values.monitoring.rules.enabled -}}
  {{- if and $isMonitored (not (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1")) -}}
    {{- fail "monitoring.serviceMonitor and monitoring.rules need the Prometheus Operator" -}}
  {{- end -}}
{{- end -}}
