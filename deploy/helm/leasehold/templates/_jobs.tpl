{{/*
A Job. Takes a dict of `root`, `task`, `spec` and optionally `input`.

Kubernetes can't change a Job, so its name ends in a hash of its specification and input. An upgrade that
changes one of them replaces the Job.
*/}}
{{- define "leasehold.job" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "leasehold.name" .root }}-{{ .task }}-{{ print .spec .input | sha256sum | trunc 8 }}
  namespace: {{ .root.Release.Namespace | quote }}
  labels:
    {{- include "leasehold.labels" .root | nindent 4 }}
    app.kubernetes.io/component: {{ .task }}
spec: {{- .spec | nindent 2 }}
{{- end -}}

{{/* The labels of a job's pod. Takes a list of the root context and the task. */}}
{{- define "leasehold.jobPodMetadata" -}}
labels:
  {{- include "leasehold.releaseLabels" (first .) | nindent 2 }}
  app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* Jobs run where nodes may run, because the first pod that mounts a volume decides its zone. */}}
{{- define "leasehold.jobPod" -}}
{{ include "leasehold.pod" . }}
{{- with (.Values.affinity).nodeAffinity }}
affinity:
  nodeAffinity: {{- toYaml . | nindent 4 }}
{{- end }}
{{- end -}}

{{- define "leasehold.jobContainer" -}}
{{ include "leasehold.container" . }}
resources: {{- toYaml .Values.jobResources | nindent 2 }}
{{- end -}}

{{/*
Three parts let a job act as an administrator. An init container issues a certificate for one day into the
pod's memory. So no certificate needs a renewal, and only the init container mounts the authority's key.
*/}}

{{/* Takes a list of the root context and the administrator's name in the audit trail. */}}
{{- define "leasehold.adminInitContainer" -}}
- name: certificate
  {{- include "leasehold.jobContainer" (first .) | nindent 2 }}
  args:
    - certs
    - issue
    - admin={{ last . }}
    - --authority=/authority/authority.secret
    - --out=/identity
    - --days=1
    - --replace
  volumeMounts:
    - { name: authority, mountPath: /authority, readOnly: true }
    - { name: identity, mountPath: /identity }
{{- end -}}

{{/* Takes the same list. */}}
{{- define "leasehold.adminEnvironment" -}}
- { name: LEASEHOLD_ADMIN, value: {{ include "leasehold.addresses" (list (first .) 7401) | quote }} }
- { name: LEASEHOLD_CA, value: /identity/ca.pem }
- { name: LEASEHOLD_CERT, value: /identity/{{ last . }}.pem }
- { name: LEASEHOLD_KEY, value: /identity/{{ last . }}-key.pem }
{{- end -}}

{{- define "leasehold.adminVolumes" -}}
- name: authority
  secret:
    secretName: {{ include "leasehold.authoritySecret" . | quote }}
    defaultMode: 0440
    items: [{ key: authority.secret, path: authority.secret }]
- name: identity
  emptyDir: { medium: Memory, sizeLimit: 1Mi }
{{- end -}}
