{{- /*
Enrolls the cluster with the vendor. This is no hook, because with `--wait` Helm runs hooks only when the pods
are ready, and they are ready only after the enrollment.

The Job runs again after an upgrade or a second install. It then does nothing, because the cluster is enrolled.
*/ -}}
{{- define "leasehold.enrollSpec" -}}
{{- $admin := list . "enroll-job" -}}
backoffLimit: 3
template:
  metadata: {{- include "leasehold.jobPodMetadata" (list . "enroll") | nindent 4 }}
  spec:
    {{- include "leasehold.jobPod" . | nindent 4 }}
    # A failed pod stays, with the vendor's answer in its log.
    restartPolicy: Never
    initContainers: {{- include "leasehold.adminInitContainer" $admin | nindent 6 }}
    containers:
      - name: enroll
        {{- include "leasehold.jobContainer" . | nindent 8 }}
        args: [cloud, enroll, --if-needed, --wait=10m, --url, {{ quote .Values.vendor.url }}, --, $(CODE)]
        env:
          {{- include "leasehold.adminEnvironment" $admin | nindent 10 }}
          - name: CODE
            valueFrom:
              secretKeyRef:
                name: {{ .Values.vendor.activationCodeSecret | default (print (include "leasehold.name" .) "-activation") | quote }}
                key: code
        volumeMounts:
          - { name: identity, mountPath: /identity, readOnly: true }
    volumes: {{- include "leasehold.adminVolumes" . | nindent 6 }}
{{- end -}}

{{- $vendor := .Values.vendor }}
{{- if and (or $vendor.activationCode $vendor.activationCodeSecret) (not .Values.restore.file) }}
{{- with $vendor.activationCode }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "leasehold.name" $ }}-activation
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" $ | nindent 4 }}
data:
  code: {{ trim . | b64enc | quote }}
{{- end }}
---
{{ include "leasehold.job" (dict "root" . "task" "enroll" "spec" (include "leasehold.enrollSpec" .) "input" $vendor.activationCode) }}
{{- end }}
