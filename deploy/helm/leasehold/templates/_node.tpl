{{/* A node's pod. */}}
{{- define "leasehold.nodePod" -}}
metadata:
  labels: {{- merge (include "leasehold.nodeLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 4 }}
  annotations:
    # A node reads its configuration only when it starts.
    checksum/config: {{ include "leasehold.config" . | sha256sum | quote }}
    backup.velero.io/backup-volumes-excludes: data
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "leasehold.pod" . | nindent 2 }}
  # A node needs up to 20 s to hand over its calls and leadership.
  terminationGracePeriodSeconds: 30
  {{- if ne .Values.spread.zones "ignored" }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      {{- if eq .Values.spread.zones "required" }}
      whenUnsatisfiable: DoNotSchedule
      {{- /* With fewer zones than this, each zone takes only one pod. */}}
      {{- $sites := uniq .Values.sites | len }}
      minDomains: {{ min 3 (ternary $sites .Values.replicas (gt $sites 1)) }}
      {{- else }}
      whenUnsatisfiable: ScheduleAnyway
      {{- end }}
      labelSelector:
        matchLabels: {{- include "leasehold.nodeLabels" . | nindent 10 }}
  {{- end }}
  {{- with include "leasehold.affinity" . | fromYaml }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: node
      {{- include "leasehold.container" . | nindent 6 }}
      args: [serve, --config, /etc/leasehold/$(POD_NAME).toml]
      env:
        - name: POD_NAME
          valueFrom: { fieldRef: { fieldPath: metadata.name } }
      ports:
        - { name: engines, containerPort: 7400 }
        - { name: admin, containerPort: 7401 }
        - { name: peers, containerPort: 7402 }
        - { name: https, containerPort: 7403 }
        {{- if .Values.dashboard.enabled }}
        - { name: dashboard, containerPort: 7404 }
        {{- end }}
      # Allows 5 minutes to open the database.
      startupProbe:
        httpGet: { path: /livez, port: https, scheme: HTTPS }
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 150
      # A lost quorum never fails /livez, because a restart would not bring it back.
      livenessProbe:
        httpGet: { path: /livez, port: https, scheme: HTTPS }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      # A new pod has a new address, and DNS caches keep the old one for 30 s. The delay lets all engines and
      # nodes find it before the next pod stops. minReadySeconds would not do: evictions ignore it, and so do
      # rollouts of a Parallel StatefulSet before Kubernetes 1.34.
      readinessProbe:
        initialDelaySeconds: 35
        httpGet: { path: /readyz, port: https, scheme: HTTPS }
        periodSeconds: 2
        timeoutSeconds: 2
      resources: {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - { name: data, mountPath: /var/lib/leasehold }
        {{- include "leasehold.configMounts" . | nindent 8 }}
  volumes: {{- include "leasehold.configVolumes" . | nindent 4 }}
{{- end -}}

{{/* The value `affinity`, and the rule of `spread.machines`. */}}
{{- define "leasehold.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- if ne .Values.spread.machines "ignored" -}}
  {{- $selector := dict "matchLabels" (include "leasehold.nodeLabels" . | fromYaml) -}}
  {{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
  {{- if eq .Values.spread.machines "preferred" -}}
    {{- $rule = dict "weight" 100 "podAffinityTerm" $rule -}}
  {{- end -}}
  {{- $key := print .Values.spread.machines "DuringSchedulingIgnoredDuringExecution" -}}
  {{- $antiAffinity := $affinity.podAntiAffinity | default dict -}}
  {{- $_ := set $antiAffinity $key (append (get $antiAffinity $key | default list) $rule) -}}
  {{- $_ := set $affinity "podAntiAffinity" $antiAffinity -}}
{{- end -}}
{{ toYaml $affinity }}
{{- end -}}
