# docs/license-node-install.md has the steps. You create all Secrets, so the values hold no secret.

keys:
  # Required: the Secret with the folder `keys` from `license-node init`, without root.private.pem.
  secret: ""

image:
  repository: localhost/license-node
  # By default, the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# More than one needs PostgreSQL.
replicas: 1

postgresql:
  # The Secret with a URL such as postgres://USER:PASSWORD@HOST/DATABASE. The server must have a certificate for
  # HOST: name its CA with ?sslrootcert=/etc/license-node/extra/FILE. Without this Secret, the database is SQLite.
  secret: ""
  # The URL's key in that Secret.
  key: url

# Whether `helm install` creates the database. An upgrade does so only if that has failed. With Argo CD or
# `helm template`, set this to false after the first run.
createDatabase: true

# The volume for SQLite, which doesn't work on NFS. `helm uninstall` keeps it.
persistence:
  size: 20Gi
  storageClass: ""
  existingClaim: ""

# Where the customers' clusters report.
clusters:
  # A Secret with tls.crt and tls.key. HTTP is enough, because reports and replies are encrypted themselves.
  tlsSecret: ""
  service:
    type: ClusterIP
    port: 7500
    annotations: {}
    loadBalancerSourceRanges: []

# The pages and the API.
office:
  # A Secret with tls.crt and tls.key. Without it, there is no Service, and only `kubectl port-forward` and
  # extraContainers reach the office, at 127.0.0.1:7502.
  tlsSecret: ""
  # The address that your staff opens, for `license-node link`.
  url: ""
  service:
    type: ClusterIP
    port: 7502
    annotations: {}
    loadBalancerSourceRanges: []

# Unless public CAs have signed the certificates above: a Secret whose ca.crt has the CAs of both.
caSecret: ""
# The IP addresses of reverse proxies. Otherwise, all senders behind a proxy share one rate limit.
behindProxy: []

# A shell script that runs for each event. The image has `curl`. For example:
#
#   eventCommand: |
#     [ "$EVENT_NOTICE" = true ] || exit 0
#     status=$(curl -sS "$WEBHOOK" --data-binary @- -H 'Content-Type: application/json' \
#       -H "Idempotency-Key: $EVENT_KEY" -o /dev/null -w '%{http_code}')
#     [ "${status%??}" = 2 ]
eventCommand: ""
# A Secret whose keys become environment variables, such as WEBHOOK or PGPASSWORD.
extraEnvSecret: ""
# A Secret whose files appear in /etc/license-node/extra, such as PostgreSQL's CA.
extraFilesSecret: ""
# More options for `license-node serve`.
extraArgs: []
# More containers in each server's pod, such as an identity proxy.
extraContainers: []

# The volume has up to 31 copies of each database, day-01-ID.db to day-31-ID.db. `helm uninstall` keeps it.
# Both default sizes hold 300 customers for five years: see "Disk space" in docs/vendor/backup.md.
# Without any backup, the alert LicenseNodeBackupOverdue fires.
backup:
  enabled: true
  schedule: "17 2 * * *"
  size: 200Gi
  storageClass: ""
  existingClaim: ""

# Replaces the servers by one idle pod, in which you can run `license-node restore` or `license-node move`.
maintenance: false

# Both need the Prometheus Operator. `labels` are those by which your Prometheus selects such objects.
monitoring:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  rules:
    enabled: false
    labels: {}

# These apply to servers and jobs. On OpenShift, set the three ids to null.
resources:
  requests: { cpu: 100m, memory: 256Mi }
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise each start would open the database to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
nodeSelector: {}
tolerations: []
priorityClassName: ""

# These apply to servers only.
podLabels: {}
podAnnotations: {}

# Replaces the release's name at the start of all names, including those of the volume claims.
fullnameOverride: ""
