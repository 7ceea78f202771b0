image:
  # The project publishes no image, so build one and push it to your registry. The hook jobs need
  # the variant with a shell.
  repository: registry.example.com/oxetcd/etcd
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry-login}].
  pullSecrets: []

# Number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, never with `kubectl scale`.
replicas: 3

clusterDomain: cluster.local

# TLS cannot be turned on or off after the installation, because members store their peer URLs.
tls:
  enabled: false
  # Whether clients must present a certificate from the CA of the server secret.
  clientCertAuth: true
  # Existing secrets with tls.crt, tls.key and ca.crt. They are not used with cert-manager.
  serverSecret: ""
  peerSecret: ""
  # Whether a peer's address must match its certificate, which needs reverse DNS for a wildcard. Turn
  # it off if only members have certificates from the peer CA. It is always off with cert-manager.
  verifyPeerAddresses: true
  certManager:
    enabled: false
    # The issuer of the server certificate, such as {kind: ClusterIssuer, name: internal-ca}. It must
    # provide ca.crt. Members trust all of its client certificates. By default, the chart creates a CA.
    issuerRef: {}

auth:
  # An existing secret whose `password` key is the root password. Setting it enables authentication.
  rootPasswordSecret: ""

# Autopilot is always on, because it lets all pods share their flags.
autopilot:
  # History that an early compaction keeps when the database nears its quota.
  minHistory: 5m

backup:
  # Such as s3://bucket/path. Pass credentials with extraEnvFrom or serviceAccount.annotations.
  url: ""
  retention: 72h
  snapshotInterval: 6h
  # The age public keys to encrypt to.
  recipients: []
  # An existing secret whose `key` key holds the secret that authenticates backups and restores.
  authKeySecret: ""

# Restores a backup if all volumes are empty.
restore:
  url: ""
  # latest, a time, or a revision as a string (--set-string).
  to: latest
  timeline: ""
  # An existing secret whose `identity` key holds the age secret keys.
  identitySecret: ""
  allowEmpty: false

quotaBytes: 2147483648
# How much history to keep. Use "0" if the clients compact, as Kubernetes does.
autoCompactionRetention: 1h

persistence:
  size: 10Gi
  # Empty selects the default class.
  storageClass: ""

# A member sizes its caches and buffers to fit `limits.memory`, or else the memory of its node.
resources:
  requests: {cpu: 100m, memory: 512Mi}

# `required` never puts two members on one node. `preferred` also works on small test clusters.
antiAffinity: preferred
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# With {type: OnDelete}, you restart each pod yourself.
updateStrategy: {type: RollingUpdate}

# The jobs that enable authentication and remove members.
hooks:
  podAnnotations: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

serviceAccount:
  annotations: {}

podDisruptionBudget:
  enabled: true

# Lets only members connect to the peer port, which gives full control of the cluster.
networkPolicy:
  enabled: true

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  # kube-prometheus-stack selects monitors by a `release` label.
  labels: {}

# Additional etcd flags, such as --election-timeout=2000.
extraArgs: []
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
