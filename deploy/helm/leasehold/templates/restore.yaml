{{- /* Restores a backup into a new volume for pod 0, while the StatefulSet has no pods. The others join it later. */ -}}
{{- define "leasehold.restoreSpec" -}}
{{- $first := print (include "leasehold.name" .) "-0" -}}
backoffLimit: 0
template:
  metadata: {{- include "leasehold.jobPodMetadata" (list . "restore") | nindent 4 }}
  spec:
    {{- include "leasehold.jobPod" . | nindent 4 }}
    restartPolicy: Never
    # The program finds its entry among the members by the host name.
    hostname: {{ $first }}
    containers:
      - name: restore
        {{- include "leasehold.jobContainer" . | nindent 8 }}
        args:
          - backup
          - restore
          - {{ print "/backups/" .Values.restore.file | quote }}
          - --config=/etc/leasehold/{{ $first }}.toml
          {{- with .Values.restore.confirm }}
          - --confirm={{ . }}
          {{- end }}
          {{- range .Values.restore.options }}
          - {{ quote . }}
          {{- end }}
        volumeMounts:
          - { name: data, mountPath: /var/lib/leasehold }
          - { name: backups, mountPath: /backups, readOnly: true }
          {{- include "leasehold.configMounts" . | nindent 10 }}
    volumes:
      - name: data
        persistentVolumeClaim: { claimName: data-{{ $first }} }
      - name: backups
        persistentVolumeClaim: { claimName: {{ include "leasehold.backupClaim" . | quote }} }
      {{- include "leasehold.configVolumes" . | nindent 6 }}
{{- end -}}

{{- if .Values.restore.file }}
{{- $name := include "leasehold.name" . }}
{{- if dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
  {{- fail "restore.file would stop the running nodes. If a node has survived, use `leasehold recover`. Otherwise, run `helm uninstall` first" }}
{{- end }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  {{- $isOfRestore := and $.Release.IsUpgrade (dig "metadata" "annotations" "leasehold/restore" "" .) }}
  {{- if and (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) (not $isOfRestore) }}
    {{- fail (printf "the claim %s still exists, and its node could grant the same units as the restored cluster: delete the claims of all nodes first" .metadata.name) }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.dataLabels" . | nindent 4 }}
  annotations:
    {{- merge (include "leasehold.keep" . | fromYaml) (.Values.persistence.annotations | default dict) | toYaml | nindent 4 }}
    leasehold/restore: "true"
spec: {{- include "leasehold.claim" .Values.persistence | nindent 2 }}
---
{{ include "leasehold.job" (dict "root" . "task" "restore" "spec" (include "leasehold.restoreSpec" .)) }}
{{- end }}
