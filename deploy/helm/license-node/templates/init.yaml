{{- /*
Only an installation creates a database. If pods did, they would serve an empty one after a loss. Under `helm template`,
each run is an installation, so `createDatabase` turns this off.

If the installation's job has not succeeded, an upgrade replaces it. That needs a new name, because a job can't change.
*/ -}}
{{- $isNeeded := .Release.IsInstall }}
{{- $pattern := printf "^%s-init(-[0-9]+)?$" (include "license-node.name" . | regexQuoteMeta) }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
  {{- if and (regexMatch $pattern .metadata.name) (not (dig "status" "succeeded" 0 .)) }}{{ $isNeeded = true }}{{ end }}
{{- end }}
{{- if and $isNeeded .Values.createDatabase (not .Values.maintenance) }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "license-node.metadata" (dict "root" . "suffix" (ternary "-init" (print "-init-" .Release.Revision) .Release.IsInstall)) | nindent 2 }}
spec:
  template:
    metadata:
      labels:
        {{- include "license-node.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: init
    spec:
      {{- include "license-node.pod" . | nindent 6 }}
        {{- include "license-node.keysVolume" . | nindent 8 }}
      restartPolicy: OnFailure
      {{- include "license-node.besideServer" . | nindent 6 }}
      containers: {{- include "license-node.initContainer" (list . "exec license-node init --if-needed") | nindent 8 }}
{{- end }}
