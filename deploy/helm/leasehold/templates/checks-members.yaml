{{- /* Rejects lists of members and addresses with which no cluster would form. */ -}}
{{- $members := include "leasehold.members" . | fromJsonArray -}}
{{- $nodes := include "leasehold.nodes" . | fromJsonArray -}}

{{- $seen := list -}}
{{- range $members -}}
  {{- if has . $seen -}}
    {{- fail (printf "members has %s twice: list each node once" .) -}}
  {{- end -}}
  {{- $seen = append $seen . -}}
{{- end -}}

{{- $names := list -}}
{{- $externalHosts := list -}}
{{- range $nodes -}}
  {{- if has .externalHost (compact $externalHosts) -}}
    {{- fail (printf "external.pods has %s twice: give each pod its own host, because engines renew at a particular node" .externalHost) -}}
  {{- else if not (has .member $members) -}}
    {{- fail (printf "members lacks the pod %s: add %s, without a port. The list names all nodes of the cluster" .name (list .externalHost .host | compact | join " or ")) -}}
  {{- else if and (has .host $members) (has .externalHost $members) -}}
    {{- fail (printf "members has both %s and %s, which are one pod: keep the one that all nodes reach" .externalHost .host) -}}
  {{- end -}}
  {{- $names = append $names .name -}}
  {{- $externalHosts = append $externalHosts .externalHost -}}
{{- end -}}

{{- range include "leasehold.otherMembers" . | fromJsonArray -}}
  {{- $name := splitList "." . | first -}}
  {{- if hasSuffix (print "." (include "leasehold.domain" $)) . -}}
    {{- fail (printf "members has %s, but this release has no such pod: correct the list or replicas" .) -}}
  {{- else if and (has $name $names) (contains ".svc." .) -}}
    {{- fail (printf "members has %s, and this release also has a pod %s: give each release its own name, because nodes are known by their pods' names" . $name) -}}
  {{- end -}}
{{- end -}}
