{{- /*
Most storage classes bind a claim only when a pod mounts it, and `helm --wait` waits for that. So this pod
mounts the claim, and does nothing else.
*/ -}}
{{- define "leasehold.bindSpec" -}}
template:
  metadata: {{- include "leasehold.jobPodMetadata" (list . "bind") | nindent 4 }}
  spec:
    {{- include "leasehold.jobPod" . | nindent 4 }}
    restartPolicy: Never
    containers:
      - name: bind
        {{- include "leasehold.jobContainer" . | nindent 8 }}
        args: [--version]
        volumeMounts:
          - { name: backups, mountPath: /backups }
    volumes:
      - name: backups
        persistentVolumeClaim: { claimName: {{ include "leasehold.backupClaim" . }} }
{{- end -}}

{{- if .Values.backup.enabled }}
{{- $claim := include "leasehold.backupClaim" . }}
{{- $admin := list . "backup-job" }}
{{- if not .Values.backup.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
  annotations: {{- include "leasehold.keep" . | nindent 4 }}
spec: {{- include "leasehold.claim" .Values.backup | nindent 2 }}
{{- if ne "Bound" (dig "status" "phase" "" (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim)) }}
---
{{ include "leasehold.job" (dict "root" . "task" "bind" "spec" (include "leasehold.bindSpec" .)) }}
{{- end }}
{{- end }}

{{- range $file, $schedule := .Values.backup.schedules }}
{{- if $schedule }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "leasehold.name" $ }}-backup-{{ $file }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" $ | nindent 4 }}
spec:
  schedule: {{ quote $schedule }}
  suspend: {{ not (empty $.Values.restore.file) }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs would block all later ones.
      activeDeadlineSeconds: 900
      template:
        metadata: {{- include "leasehold.jobPodMetadata" (list $ "backup") | nindent 10 }}
        spec:
          {{- include "leasehold.jobPod" $ | nindent 10 }}
          restartPolicy: Never
          initContainers: {{- include "leasehold.adminInitContainer" $admin | nindent 12 }}
          containers:
            - name: save
              {{- include "leasehold.jobContainer" $ | nindent 14 }}
              args: [backup, save, /backups/{{ $file }}.backup]
              env: {{- include "leasehold.adminEnvironment" $admin | nindent 16 }}
              volumeMounts:
                - { name: identity, mountPath: /identity, readOnly: true }
                - { name: backups, mountPath: /backups }
          volumes:
            {{- include "leasehold.adminVolumes" $ | nindent 12 }}
            - name: backups
              persistentVolumeClaim: { claimName: {{ quote $claim }} }
{{- end }}
{{- end }}
{{- end }}
