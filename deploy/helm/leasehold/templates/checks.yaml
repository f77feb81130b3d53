{{- /* Rejects ordinary mistakes before anything changes. values.schema.json checks names and types. */ -}}
{{- $name := include "leasehold.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $replicas := int .Values.replicas -}}
{{- $vendor := .Values.vendor -}}
{{- $hasCode := or $vendor.activationCode $vendor.activationCodeSecret -}}

{{- if not $vendor.publicKey -}}
  {{- fail "vendor.publicKey is missing: add --set-file vendor.publicKey=vendor.public.pem, or in an upgrade --reset-then-reuse-values" -}}
{{- else if contains "PRIVATE KEY" $vendor.publicKey -}}
  {{- fail "vendor.publicKey is a private key: give the vendor's public key" -}}
{{- else if not (contains "-----BEGIN PUBLIC KEY-----" $vendor.publicKey) -}}
  {{- fail "vendor.publicKey must be the text of a public key (PEM), not a file name: use --set-file instead of --set" -}}
{{- end -}}
{{- if and $vendor.activationCode $vendor.activationCodeSecret -}}
  {{- fail "vendor.activationCode and vendor.activationCodeSecret are both set: choose one" -}}
{{- else if and $hasCode (not $vendor.url) -}}
  {{- fail "the activation code needs vendor.url. At a site without a connection, set neither, and run `leasehold cloud enroll` yourself" -}}
{{- else if and $vendor.url (not $hasCode) .Release.IsInstall (not .Values.restore.file) -}}
  {{- fail "vendor.url needs vendor.activationCode or vendor.activationCodeSecret" -}}
{{- else if and $vendor.url (not (regexMatch "^https?://[^ ]+$" $vendor.url)) -}}
  {{- fail (printf "vendor.url is %q, but must be a URL such as https://licenses.vendor.example" $vendor.url) -}}
{{- end -}}

{{- if regexMatch "(?m)^[ \\t]*\\[engines\\.tls\\][^\\[]*^[ \\t]*require_client_certificate" .Values.extraConfig -}}
  {{- fail "extraConfig has require_client_certificate in [engines.tls]: remove it there, and set engines.requireClientCertificate" -}}
{{- else if not (kindIs "bool" (.Values.engines).requireClientCertificate) -}}
  {{- fail "engines.requireClientCertificate is missing: set it to true for a new cluster, or if all engines have certificates. With false, every machine that reaches port 7400 gets licenses" -}}
{{- else if not (kindIs "bool" .Values.monitoring.requireClientCertificate) -}}
  {{- fail "monitoring.requireClientCertificate is missing: set it to true. With false, every machine that reaches port 7403 reads the names of tenants and engines" -}}
{{- else if and .Values.monitoring.requireClientCertificate .Values.monitoring.serviceMonitor.enabled (not (include "leasehold.prometheusSecret" .)) -}}
  {{- fail "with secrets.cluster, the chart issues no certificate for the ServiceMonitor: set monitoring.certificateSecret" -}}
{{- end -}}

{{- if eq (include "leasehold.members" . | fromJsonArray | len) 2 -}}
  {{- fail (printf "%s, but two nodes fail more often than one, because the cluster needs both: use 1, 3 or 5" (empty .Values.members | ternary "replicas is 2" "members has 2 entries")) -}}
{{- end -}}
{{- $zone := get (.Values.nodeSelector | default dict) "topology.kubernetes.io/zone" -}}
{{- if and $zone (eq .Values.spread.zones "required") (gt $replicas 1) -}}
  {{- fail (printf "spread.zones is required, but nodeSelector allows only the zone %s, so pods would stay pending: set spread.zones=ignored" $zone) -}}
{{- else if gt (len .Values.sites) $replicas -}}
  {{- fail (printf "sites has %d entries, but replicas is %d, so a site would have no node" (len .Values.sites) $replicas) -}}
{{- end -}}
{{- range $ordinal := until $replicas -}}
  {{- $node := print $name "-" $ordinal -}}
  {{- if has $node $.Values.removedNodes -}}
    {{- fail (printf "removedNodes has %s, but replicas is %d: lower replicas. To bring that pod back, delete the claim data-%s, and take the name off the list" $node $replicas $node) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.witness (not .Values.members) -}}
  {{- fail "witness is true, but members is empty, so no node would grant licenses: list the nodes of all sites" -}}
{{- end -}}
{{- with regexFind "(?m)^[ \\t]*\\[(node|cluster|http|log)\\]" .Values.extraConfig -}}
  {{- fail (printf "extraConfig has the section %s, which the chart writes: use the values timeZone, sites, members, external, extraHosts and log" (trim .)) -}}
{{- else -}}
  {{- if not (regexMatch "^(\\s|#.*\\n?)*(\\[|$)" .Values.extraConfig) -}}
    {{- fail "extraConfig must begin with a section, such as [cloud]" -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.dashboard.enabled (regexMatch "(?m)^[ \\t]*\\[dashboard\\]" .Values.extraConfig) -}}
  {{- fail "extraConfig has the section [dashboard], which dashboard.enabled writes: use the values under dashboard" -}}
{{- end -}}

{{- if and .Values.secrets.authority (not .Values.secrets.cluster) -}}
  {{- fail "secrets.authority needs secrets.cluster, because `leasehold certs secret` makes them as a pair" -}}
{{- else if and .Values.secrets.cluster (not .Values.secrets.authority) (or $hasCode .Values.backup.enabled) -}}
  {{- fail "the jobs that enroll and save backups need secrets.authority: set it, or set backup.enabled=false and no activation code" -}}
{{- end -}}

{{- /* The rest compares with the cluster. `lookup` finds nothing under `helm template`. */ -}}
{{- $running := lookup "apps/v1" "StatefulSet" $namespace $name -}}
{{- if and $running (not .Values.restore.file) -}}
  {{- /* `kubectl scale` changes the replicas, but not the members. */ -}}
  {{- $members := dig "metadata" "annotations" "leasehold/members" $replicas $running | int -}}
  {{- range $ordinal := untilStep $replicas $members 1 -}}
    {{- $node := print $name "-" $ordinal -}}
    {{- if not (has $node $.Values.removedNodes) -}}
      {{- fail (printf "replicas would drop from %d to %d, which can cost the quorum: first run `leasehold node remove %s`, and add that name to removedNodes" $members $replicas $node) -}}
    {{- end -}}
  {{- end -}}
  {{- /* Kubernetes stores 1024Mi as 1Gi, so only sizes in the same unit are compared. */ -}}
  {{- $size := (first $running.spec.volumeClaimTemplates).spec.resources.requests.storage -}}
  {{- if and (ne $size .Values.persistence.size) (eq (regexFind "[A-Za-z]+" $size) (regexFind "[A-Za-z]+" .Values.persistence.size)) -}}
    {{- fail (printf "persistence.size must stay %s, because Kubernetes can't change it in a StatefulSet: enlarge the claims data-%s-* with kubectl instead" $size $name) -}}
  {{- end -}}
{{- end -}}

{{- /* Helm has a connection if it finds the service account that each namespace has. */ -}}
{{- if lookup "v1" "ServiceAccount" $namespace "default" -}}
  {{- range $key, $secret := dict "cluster.secret" .Values.secrets.cluster "authority.secret" .Values.secrets.authority "code" $vendor.activationCodeSecret -}}
    {{- if and $secret (not (dig "data" $key "" (lookup "v1" "Secret" $namespace $secret))) -}}
      {{- fail (printf "the namespace %s has no Secret %s with the key %s: create it first" $namespace $secret $key) -}}
    {{- end -}}
  {{- end -}}
  {{- $monitoring := .Values.monitoring -}}
  {{- if and (or $monitoring.serviceMonitor.enabled $monitoring.rules.enabled) (not (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1")) -}}
    {{- fail "monitoring.serviceMonitor and monitoring.rules need the Prometheus Operator, which this cluster lacks" -}}
  {{- end -}}
{{- end -}}
