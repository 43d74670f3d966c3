# See docs/operating/kubernetes.md. values.schema.json refuses unknown names.

# The number of nodes. Three survive the loss of one. Surplus nodes are drained when it is lowered.
replicaCount: 3

image:
  # No image is published: push one to your registry, and name it here.
  repository: larder
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The name of the StatefulSet and the Service. Default: the release's name, with "-larder" unless it contains that.
fullnameOverride: ""

# A size, or a share of the memory limit in `resources`, such as 65%. That limit must be at least 1.25 times the size,
# plus 128Mi.
maxmemory: 512mb

# Any other settings, by the names in docs/reference/configuration.md.
config:
  # Gives Kubernetes time to route new connections elsewhere.
  shutdown-delay: 5
  # Keys that are never evicted. Without this line a new cluster protects "@queues", and an existing one stays as it is.
  # maxmemory-protect: "@queues session:*"
  # Seconds for which old passwords and users stay valid after a rollout.
  # credentials-grace: 60
  # Seconds for which the other secrets and the CA of clients stay valid after they were replaced.
  # secrets-grace: 900
  # Raise it to return to a password or user that was revoked.
  # config-revision: 0

resources:
  requests: {cpu: 500m, memory: 768Mi}
  limits: {memory: 768Mi}

auth:
  # Whether clients need a password. Nodes always need the cluster secret.
  enabled: true
  # Whether /metrics and the dashboard need a token.
  httpToken: false
  # A Secret with the keys cluster-secret, password, http-token and sentinel-password, as far as they are needed.
  # Default: the chart generates one. Set it with `helm template` and Argo CD, which would generate new values each time.
  existingSecret: ""
  # A Secret with the keys username and password, for drains, backups and restores. Default: the user `default`.
  operatorSecret: ""
  # A Secret with the key users.acl, an ACL file. It owns the users: a rollout deletes those that it lacks.
  usersSecret: ""

# Whether cluster clients see a replica of each master, at port 7380. Redisson and reads from replicas need it.
# Default: true in a new release. An upgraded one keeps what it had, since a NetworkPolicy may not know the port.
replicaPort: null

sentinel:
  # Whether nodes answer clients that are configured for Redis Sentinel at port 26379. All but the named master then
  # report role:slave. Set config.sentinel-replica-role to master if clients that check this use port 6379.
  enabled: false
  # Whether that port needs a password, which is not that of the data.
  password: false

tls:
  enabled: false
  # A Secret with the keys tls.crt, tls.key and ca.crt.
  existingSecret: ""
  # Or an issuer of cert-manager that fills in ca.crt, such as {name: my-ca, kind: ClusterIssuer}.
  issuerRef: {}
  # For the names in that certificate.
  clusterDomain: cluster.local
  # Whether clients must use TLS.
  required: true
  # Whether clients must present a certificate: "yes", "no" or "optional".
  authClients: "no"
  # Whether nodes use TLS between each other: "yes", "no" or "optional".
  cluster: "yes"

persistence:
  # Without a volume a pod returns as a new node, which is safe for only one pod at a time.
  enabled: true
  # Twice maxmemory, or four times with appendonly.
  size: 2Gi
  # Default: the cluster's default class.
  storageClass: ""
  # Whether nodes keep a write-ahead log, so that writes survive a crash of all nodes.
  appendonly: false

zones:
  # Where a node learns its zone. pod: from the pod's label, which Kubernetes 1.35 and later set. node: from the
  # machine's label, for which the chart creates a ClusterRole that may read Nodes. none: replicas ignore zones.
  source: pod
  label: topology.kubernetes.io/zone

# How strictly pods are spread evenly: DoNotSchedule or ScheduleAnyway.
spread:
  machines: DoNotSchedule
  zones: ScheduleAnyway

service:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}

# The alerts of alerts.yml. They cover all releases that one Prometheus scrapes, so enable them in one.
prometheusRule:
  enabled: false
  labels: {}

# A CronJob that writes backups to a volume. See docs/reference/helm-chart.md.
backup:
  enabled: false
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # The number of backups that are kept, beside the last ones from before a loss. The volume needs space for one more.
  keep: 7
  # Default: the chart creates a claim of this size and class, which outlives the release.
  existingClaim: ""
  size: 8Gi
  storageClass: ""
  # These also apply to a restore.
  deadlineSeconds: 3600
  resources: {}
  podAnnotations: {}

# A Job that loads a file of the backup volume, once.
restore:
  file: ""
  # empty: only into a cluster without keys. flush: deletes its keys first. merge: keeps those that the file lacks.
  mode: empty
  # Whether the restore succeeds if only the protected keys fit, and others are evicted.
  allowEviction: false
  # Raise it to load the same file again.
  attempt: 1

# A pod that keeps another server current: larder export URL --follow. See docs/reference/helm-chart.md.
mirror:
  # redis://[USER:@]HOST[:PORT], or rediss:// for TLS. Empty: no mirror.
  url: ""
  # A Secret with the target's `password`.
  passwordSecret: ""
  # For rediss://, a Secret with `ca.crt`, and with `tls.crt` and `tls.key` if the target wants a client certificate.
  tlsSecret: ""
  # Whether the certificates of the target and the nodes must name their hosts. Turn it off only with private CAs.
  verifyHostnames: true
  # The options of larder export.
  name: ""
  prefix: ""
  database: null
  masterName: ""
  # A new pod starts once with --replace, or --accept-loss, until this time (RFC 3339, at most an hour from now).
  replaceUntil: ""
  acceptLossUntil: ""
  # Egress rules for the target. With any, a NetworkPolicy allows only these, DNS and the nodes.
  egress: []
  resources: {}
  podAnnotations: {}

# Allows for a drain or a wait for unready pods, and then for a clean shutdown. Pods exit as soon as they are done.
terminationGracePeriodSeconds: 3600

# On OpenShift, the fields with the value 999 are left out.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
