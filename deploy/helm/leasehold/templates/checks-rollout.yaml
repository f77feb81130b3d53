{{- /*
Rejects an upgrade that would stop a ready pod while another is down.

Kubernetes replaces pods from the highest number down, and waits for each new one. It ignores pods with lower
numbers, other releases, and the disruption budget. So only this release's highest pods may be down, as they are
after an upgrade to a wrong image. `lookup` finds nothing under `helm template`.
*/ -}}
{{- $name := include "leasehold.name" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $isRolling := eq (dig "spec" "updateStrategy" "type" "" $running) "RollingUpdate" -}}
{{- $changesPods := ne (dig "metadata" "annotations" "leasehold/pod-checksum" "" $running) (include "leasehold.nodePod" . | sha256sum) -}}
{{- if and $isRolling $changesPods (not .Values.restore.file) -}}
  {{- $ownPods := list -}}
  {{- range include "leasehold.nodes" . | fromJsonArray -}}
    {{- $ownPods = append $ownPods .name -}}
  {{- end -}}
  {{- $down := "" -}}
  {{- range $podName := concat (include "leasehold.neighborPods" . | fromJsonArray) $ownPods -}}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName -}}
    {{- $isReady := false -}}
    {{- range dig "status" "conditions" list $pod -}}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) -}}
        {{- $isReady = true -}}
      {{- end -}}
    {{- end -}}
    {{- if not $isReady -}}
      {{- $down = $podName -}}
    {{- else if and $down (has $podName $ownPods) -}}
      {{- fail (printf "the pod %s is not ready, and this upgrade would also stop %s, which can cost the quorum: wait for %s, or repair it. If the upgrade can't wait, see \"Upgrade while a pod is down\" in docs/operate/kubernetes.md" $down $podName $down) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
