{{- $claims := dict }}
{{- if not .Values.postgresql.secret }}
  {{- $_ := set $claims "-data" .Values.persistence }}
{{- end }}
{{- if .Values.backup.enabled }}
  {{- $_ := set $claims "-backups" .Values.backup }}
{{- end }}
{{- range $suffix, $claim := $claims }}
{{- if not $claim.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "license-node.metadata" (dict "root" $ "suffix" $suffix) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    # Otherwise Argo CD deletes the claim when the values no longer need it, as in a move to PostgreSQL.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
spec:
  accessModes: [ReadWriteOnce]
  {{- with $claim.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: { storage: {{ $claim.size }} }
{{- end }}
{{- end }}
