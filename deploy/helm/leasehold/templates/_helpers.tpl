{{/* The start of all names. A CronJob's name has at most 52 characters, and 16 are for "-backup-NAME". */}}
{{- define "leasehold.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-leasehold") (contains "leasehold" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 36 | trimSuffix "-" -}}
{{- end -}}

{{/* The host name of the headless service. Each pod's host name ends in it. */}}
{{- define "leasehold.domain" -}}
{{ include "leasehold.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "leasehold.dashboardHost" -}}
{{ include "leasehold.name" . }}-dashboard.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The host names of this release's nodes within Kubernetes, separated by commas. */}}
{{- define "leasehold.hosts" -}}
{{- range $ordinal := until (int .Values.replicas) -}}
{{ if $ordinal }},{{ end }}{{ include "leasehold.name" $ }}-{{ $ordinal }}.{{ include "leasehold.domain" $ }}
{{- end -}}
{{- end -}}

{{/* HOST:PORT of those nodes, separated by commas. Takes a list of the root context and the port. */}}
{{- define "leasehold.addresses" -}}
{{- $port := last . -}}
{{ include "leasehold.hosts" (first .) | replace "," (print ":" $port ",") }}:{{ $port }}
{{- end -}}

{{- define "leasehold.clusterSecret" -}}
{{ .Values.secrets.cluster | default (print (include "leasehold.name" .) "-cluster") }}
{{- end -}}

{{- define "leasehold.authoritySecret" -}}
{{ .Values.secrets.authority | default (print (include "leasehold.name" .) "-authority") }}
{{- end -}}

{{/* Empty if there is none. */}}
{{- define "leasehold.prometheusSecret" -}}
{{ .Values.monitoring.certificateSecret | default (empty .Values.secrets.cluster | ternary (print (include "leasehold.name" .) "-prometheus") "") }}
{{- end -}}

{{- define "leasehold.backupClaim" -}}
{{ .Values.backup.existingClaim | default (print (include "leasehold.name" .) "-backups") }}
{{- end -}}

{{- define "leasehold.releaseLabels" -}}
app.kubernetes.io/name: leasehold
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Selects the pods of nodes, and not those of jobs. */}}
{{- define "leasehold.nodeLabels" -}}
{{ include "leasehold.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end -}}

{{- define "leasehold.labels" -}}
{{ include "leasehold.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | replace "+" "_" | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/*
The annotations of an object that must outlive its manifest. Argo CD honors Helm's annotation only when it deletes
the application, and would prune the object in a sync.
*/}}
{{- define "leasehold.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
argocd.argoproj.io/compare-options: IgnoreExtraneous
{{- end -}}

{{/* What the pods of nodes and jobs share. */}}
{{- define "leasehold.pod" -}}
automountServiceAccountToken: false
{{- /* Kubernetes would set variables that begin with LEASEHOLD_, as the program's own do. */}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{/* What all containers share. */}}
{{- define "leasehold.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end -}}

{{/* A node's files. They take only one key of the Secret, because it may hold the authority, too. */}}
{{- define "leasehold.configVolumes" -}}
- name: config
  projected:
    defaultMode: 0440
    sources:
      - configMap:
          name: {{ include "leasehold.name" . }}
      - secret:
          name: {{ include "leasehold.clusterSecret" . | quote }}
          items: [{ key: cluster.secret, path: cluster.secret }]
      - secret:
          name: {{ include "leasehold.clusterSecret" . | quote }}
          items: [{ key: revoked, path: revoked }]
          optional: true
{{- with .Values.extraFilesSecret }}
- name: extra
  secret: { secretName: {{ quote . }}, defaultMode: 0440 }
{{- end }}
{{- end -}}

{{- define "leasehold.configMounts" -}}
- { name: config, mountPath: /etc/leasehold, readOnly: true }
{{- if .Values.extraFilesSecret }}
- { name: extra, mountPath: /etc/leasehold-extra, readOnly: true }
{{- end }}
{{- end -}}

{{/* The labels of a node's volume claim. They have no version, because an upgrade can't change them. */}}
{{- define "leasehold.dataLabels" -}}
{{ include "leasehold.nodeLabels" . }}
{{ merge (dict "velero.io/exclude-from-backup" "true") .Values.persistence.labels | toYaml }}
{{- end -}}

{{/* The specification of a volume claim. Takes values with `size` and `storageClass`. */}}
{{- define "leasehold.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: { storage: {{ .size }} }
{{- end -}}
