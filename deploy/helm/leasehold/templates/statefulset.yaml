{{- $name := include "leasehold.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "leasehold.labels" . | nindent 4 }}
  annotations:
    leasehold/members: {{ .Values.replicas | quote }}
spec:
  replicas: {{ if .Values.restore.file }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ $name }}
  # No node is ready without a quorum, so no pod may wait for another.
  podManagementPolicy: Parallel
  # A restarted pod has a new address, and DNS caches keep the old one for 30 s. With this pause after each of
  # two pods, engines can find the first again before the third stops.
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "leasehold.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "leasehold.nodeLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # A node reads its configuration only when it starts.
        checksum/config: {{ include "leasehold.config" . | sha256sum | quote }}
        backup.velero.io/backup-volumes-excludes: data
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "leasehold.pod" . | nindent 6 }}
      # A node needs up to 20 s to hand over its calls and leadership.
      terminationGracePeriodSeconds: 30
      {{- if ne .Values.spread.zones "ignored" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          {{- if eq .Values.spread.zones "required" }}
          whenUnsatisfiable: DoNotSchedule
          minDomains: {{ min 3 .Values.replicas }}
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector:
            matchLabels: {{- include "leasehold.nodeLabels" . | nindent 14 }}
      {{- end }}
      {{- if ne .Values.spread.machines "ignored" }}
      {{- $selector := dict "matchLabels" (include "leasehold.nodeLabels" . | fromYaml) }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread.machines "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      {{- end }}
      containers:
        - name: node
          {{- include "leasehold.container" . | nindent 10 }}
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
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/leasehold }
            {{- include "leasehold.configMounts" . | nindent 12 }}
      volumes: {{- include "leasehold.configVolumes" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "leasehold.dataLabels" . | nindent 10 }}
        {{- with .Values.persistence.annotations }}
        annotations: {{- toYaml . | nindent 10 }}
        {{- end }}
      spec: {{- include "leasehold.claim" .Values.persistence | nindent 8 }}
