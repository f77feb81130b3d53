# The settings of a Leasehold cluster. With what the vendor gave you, this is enough:
#
#   helm install leasehold leasehold-chart-VERSION.tgz --wait \
#       --set image.repository=REGISTRY/leasehold \
#       --set engines.requireClientCertificate=true,monitoring.requireClientCertificate=true \
#       --set-file vendor.publicKey=vendor.public.pem \
#       --set vendor.url=https://licenses.vendor.example --set vendor.activationCode=CODE

vendor:
  # Required: the text of the vendor's public key (PEM). The cluster stores it when it forms, so a later
  # change has no effect.
  publicKey: ""
  # The URL of the vendor's License Node, and the one-time activation code. A job enrolls the cluster,
  # unless it is enrolled already. Without them, no pod is ready until you enroll the cluster or install an
  # entitlement yourself, so don't use `--wait`.
  url: ""
  activationCode: ""
  # Instead of activationCode: your own Secret, with the key `code`.
  activationCodeSecret: ""

engines:
  # Required. With `true`, engines need a certificate, such as the one in the Secret NAME-engine. With `false`, every
  # machine that reaches port 7400 gets licenses. Before you change it to `true`, give all engines a certificate.
  requireClientCertificate: null

image:
  # No public registry has the image. Copy the OCI archive of the release to your own registry.
  repository: localhost/leasehold
  # By default, the chart's version. A tag may end in a digest: 1.2.3@sha256:...
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with the registry's password.
  pullSecrets: []

# The number of nodes in this release. A cluster of 3 survives the loss of one, and of 5 the loss of two. Change
# it with `helm upgrade`, because `kubectl scale` doesn't change the list of members. New pods join by
# themselves, and the others restart one at a time.
replicas: 3
# To lower `replicas`, run `leasehold node remove NAME` for the pods with the highest numbers, and name them
# here, such as [leasehold-3, leasehold-4]. After the upgrade, delete their volume claims.
removedNodes: []

# The site (data center) of this release's pods. Install one release for each site, and keep its pods there with
# nodeSelector or affinity: see docs/operate/kubernetes.md. Don't change the site of a pod that has run.
#
# With several entries, pod 0 gets the first, pod 1 the second, and the list repeats. The scheduler doesn't
# know these sites, so `east` may be any zone, and two pods of one site may be in different zones.
sites: [main]

# The pods only vote: engines and the leadership go to other nodes. For a release with one replica at a third
# place, which needs `members`.
witness: false

# For a cluster with nodes outside this release: all its nodes, as HOST or HOST:PORT, in lower case. Each
# release and each node.toml needs the same list, in the same order. Name a pod by its host in external.pods, or
# as POD.NAME.NAMESPACE.svc.cluster.local if all nodes reach that. By default, the pods of this release.
members: []

# Addresses for engines and nodes outside Kubernetes. Each pod gets a Service, POD-external, with port 7400. If
# `members` has its host, the Service also has 7401 and 7402.
external:
  # One entry for each pod. `host` is a name or IP address that you point to the pod's Service. The node
  # announces it to all engines. `annotations` are optional, and for that Service only. For example:
  #
  #   - host: east-0.example
  #     annotations: { external-dns.alpha.kubernetes.io/hostname: east-0.example }
  pods: []
  service:
    # LoadBalancer, or ClusterIP behind your own gateway, which must pass TLS through.
    type: LoadBalancer
    # Most clouds make a public load balancer, unless an annotation asks for an internal one.
    annotations: {}
    loadBalancerSourceRanges: []

# Admits only this release's pods and the listed senders to the nodes. Outgoing connections stay open. Each list
# has entries as in a NetworkPolicy's `from`, such as { ipBlock: { cidr: 10.1.0.0/16 } }.
networkPolicy:
  enabled: false
  # Port 7400. Required.
  engines: []
  # Ports 7400 to 7402, for the nodes outside this release.
  members: []
  # Port 7401. `kubectl port-forward` needs no entry.
  operators: []
  # Port 7403. The probes of Kubernetes need no entry.
  monitoring: []
  # Port 7404.
  dashboard: []

# Whether this release's pods must run in different zones and on different machines: `required`, `preferred` or
# `ignored`. With `required`, a pod stays pending if there is no place for it. That takes three zones, or two
# for two sites or two pods. A volume keeps its pod in its zone, so decide this before you install.
spread:
  zones: preferred
  machines: preferred

# By default, the chart makes its Secrets at the first install, and keeps them in upgrades and after
# `helm uninstall`. That needs Helm's `lookup`. With `helm template` or Argo CD, which would make new ones each
# time, and with `members`, make your own, and issue the certificates of engines and Prometheus yourself:
#
#   leasehold certs secret --out cluster
#   kubectl create secret generic my-cluster --from-file cluster/cluster.secret --from-file cluster/ca.pem
#   kubectl create secret generic my-authority --from-file cluster/authority.secret
secrets:
  # Your Secret with the keys `cluster.secret` and `ca.pem`, and `revoked` if you have that file. Nodes issue their
  # certificates with it.
  cluster: ""
  # Your Secret with the key `authority.secret`, which can issue certificates for administrators. Only the
  # jobs that enroll and save backups mount it. Without those jobs, you can keep it out of Kubernetes.
  authority: ""

# Each node's volume. It must keep confirmed writes, so use no network file system. Kubernetes can't change
# these settings in an upgrade. `helm uninstall` keeps the volumes.
#
# Never set a volume back to a snapshot: the node doesn't notice, and the cluster may grant units twice. The
# chart excludes the volumes from Velero. For another tool, add its labels or annotations.
persistence:
  size: 5Gi
  # By default, the default storage class.
  storageClass: ""
  labels: {}
  annotations: {}

# Each node saves backups to its own volume. These go to a separate one. They contain keys.
# Snapshots of this volume are safe, and you should copy it to another site.
backup:
  enabled: true
  # Each entry is a CronJob that replaces one file, NAME.backup, so the volume never fills up. A name has at
  # most 8 letters and digits. Set an entry to null to drop it. Use different minutes, because only one
  # machine at a time can mount the volume.
  schedules:
    hourly: "10 * * * *"
    daily: "30 2 * * *"
    weekly: "50 3 * * 0"
  size: 5Gi
  storageClass: ""
  # Your own volume claim, such as one for a file server, instead of the chart's.
  existingClaim: ""

# Restores a backup after all nodes are lost. No node runs while `file` is set.
#
#   1. Run `helm uninstall`, and delete the claims `data-*` of the nodes.
#   2. Install with `file`. The log of the job `*-restore-*` shows the cluster's id, and what you vouch for.
#   3. Upgrade with `confirm`, and wait until the new job is complete.
#   4. Upgrade with an empty `file`. The nodes start, and grant licenses after 61 s.
restore:
  # A file on the backup volume, such as hourly.backup.
  file: ""
  # The cluster's id.
  confirm: ""
  # More options for `leasehold backup restore`, such as [--longest-checkout=122s], or [--force] for a file that is not the latest.
  options: []

# Each node serves the dashboard with TLS on port 7404, behind the Service NAME-dashboard. The nodes'
# certificates have that Service's full host name. Put [dashboard.identity] (single sign-on) and
# [dashboard.tls] (your own certificate) into extraConfig.
dashboard:
  enabled: false
  # Where browsers reach the dashboard, such as https://ops.example/leasehold. Sign-in links begin with it. If
  # no proxy ends TLS, add its host to extraHosts.
  url: ""
  # The cluster's name in each page's header, in up to 40 characters.
  label: ""
  # The IP addresses or networks of your proxy or ingress controller, whose X-Forwarded-For names the browser.
  trustedProxies: []
  service:
    type: ClusterIP
    annotations: {}

monitoring:
  # Required. Metrics name tenants and engines. With `true`, they need a client certificate, such as the one in the
  # Secret NAME-prometheus. Probes stay open.
  requireClientCertificate: null
  # Your Secret of the type kubernetes.io/tls, which the ServiceMonitor shows instead. To make it:
  #   leasehold certs issue viewer=prometheus --authority authority.secret --out .
  #   kubectl create secret tls leasehold-prometheus --cert prometheus.pem --key prometheus-key.pem
  certificateSecret: ""
  # The next two need the Prometheus Operator. `labels` are those by which your Prometheus selects such objects.
  serviceMonitor:
    enabled: false
    interval: 10s
    # The label `job`, by default leasehold/NAMESPACE/NAME. It begins with `leasehold`, and all nodes of a
    # cluster need the same, so set it if you set `members`.
    job: ""
    labels: {}
  # The alerts cover all clusters that a Prometheus scrapes, so enable them in only one release.
  rules:
    enabled: false
    labels: {}

# The customer's time zone, such as Europe/Berlin. It decides to which day usage belongs.
timeZone: UTC
log:
  level: info
  format: json
  # Replaces the names and addresses of engines by pseudonyms, in all outputs of the nodes.
  suppressSensitiveData: false
# More host names for the nodes' certificates, such as that of a load balancer.
extraHosts: []
# More sections for each node.toml, except [node], [cluster], [http] and [log]. For example:
#
#   extraConfig: |
#     [cloud]
#     proxy = "http://proxy.example:3128"
#     ca_file = "/etc/leasehold-extra/proxy-ca.pem"
extraConfig: ""
# Your Secret with the files that extraConfig names. They appear in /etc/leasehold-extra.
extraFilesSecret: ""

# Set no CPU limit, because a throttled node may miss heartbeats and lose its lease.
resources:
  requests: { cpu: 500m, memory: 2Gi }
jobResources:
  requests: { cpu: 10m, memory: 64Mi }

# These apply to nodes and jobs. On OpenShift, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise each start would open the node's files, which contain keys, to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
nodeSelector: {}
# A pod's `affinity`, in addition to `spread`. Jobs take only its nodeAffinity.
affinity: {}
tolerations: []
priorityClassName: ""

# These apply to nodes only.
podLabels: {}
podAnnotations: {}

# The DNS domain of your Kubernetes cluster.
clusterDomain: cluster.local
# Replaces the release's name at the start of all names. Nodes are known by name, so never change it.
fullnameOverride: ""
