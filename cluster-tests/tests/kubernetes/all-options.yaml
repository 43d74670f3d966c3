# Turns on every part of the chart.
image: {repository: registry.example/larder, tag: "1", pullPolicy: Always, pullSecrets: [registry]}
maxmemory: 268435456
config:
  shutdown-delay: 0
  maxmemory-policy: allkeys-lfu
  client-maint-notifications: true
  tracking-table-max-keys: 20000000
  key-prefix-delimiter: '"'
auth: {httpToken: true, existingSecret: mine, operatorSecret: operator, usersSecret: mine}
replicaPort: true
sentinel: {enabled: true, password: true}
tls: {enabled: true, issuerRef: {name: ca, kind: ClusterIssuer}, authClients: optional}
persistence: {size: 1Gi, storageClass: fast, appendonly: true}
zones: {source: node}
spread: {machines: ScheduleAnyway, zones: DoNotSchedule}
service: {type: LoadBalancer, annotations: {a: b}, loadBalancerSourceRanges: [10.0.0.0/8]}
serviceMonitor: {enabled: true, labels: {release: prometheus}}
prometheusRule: {enabled: true, labels: {release: prometheus}}
backup: {enabled: true, keep: 2, size: 1Gi, storageClass: fast, podAnnotations: {a: b}, resources: {requests: {cpu: 1}}}
mirror:
  url: rediss://operator:@standby.example:6379
  passwordSecret: operator
  tlsSecret: standby-tls
  name: standby
  prefix: key
  database: 0
  acceptLossUntil: "2020-01-01T00:00:00Z"
  egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8}}], ports: [{port: 6379}]}]
  podAnnotations: {a: b}
  resources: {requests: {cpu: 1}}
podAnnotations: {a: b}
podLabels: {team: cache}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: cache, operator: Exists}]
affinity:
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 1, preference: {matchExpressions: [{key: memory, operator: Exists}]}}
priorityClassName: system-cluster-critical
extraEnv: [{name: TZ, value: UTC}]
extraVolumes: [{name: backups, emptyDir: {}}]
extraVolumeMounts: [{name: backups, mountPath: /backups}]
