# The names cannot change after the installation, because they also name the volume claims.
nameOverride: ""
fullnameOverride: ""
# Added to all resources. The labels are also added to pods.
commonLabels: {}
commonAnnotations: {}

# Uses the headless Service name and the pod selector of Bitnami's chart. See values-bitnami.yaml.
bitnamiLayout: false

image:
  # An optional prefix for the repository.
  registry: ""
  # In the source tree this is a placeholder: build an image, and push it to your registry. The chart
  # needs the variant with a shell.
  repository: registry.example.com/oxetcd/etcd
  # Defaults to the chart's appVersion.
  tag: ""
  # Such as sha256:0123..., which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry-login}].
  pullSecrets: []
# Added to image.pullSecrets.
imagePullSecrets: []

# Number of members: 1, 3, 5 or 7. Change it here, never with `kubectl scale`.
replicas: 3

clusterDomain: cluster.local

# The Service for clients. It never exposes the peer port. Empty fields get Kubernetes' defaults.
service:
  type: ClusterIP
  port: 2379
  nodePort: 0
  clusterIP: ""
  externalIPs: []
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerIP: ""
  loadBalancerSourceRanges: []
  sessionAffinity: ""
  labels: {}
  annotations: {}

# TLS cannot be turned on or off after the installation, because members store their peer URLs.
tls:
  # Without existing secrets or cert-manager, a job generates the certificates once.
  enabled: true
  # Additional names for the server certificate, such as those of a load balancer. Only cert-manager
  # applies a change after the installation.
  extraDnsNames: []
  extraIPs: []
  # Whether clients must present a certificate from the CA of the server secret.
  clientCertAuth: true
  # Existing secrets with tls.crt, tls.key and ca.crt. They must not share a CA.
  serverSecret: ""
  peerSecret: ""
  # Whether a peer's address must match its certificate, which needs reverse DNS for a wildcard. Turn
  # it off if only members have certificates from the peer CA. It applies only with peerSecret.
  verifyPeerAddresses: true
  certManager:
    enabled: false
    # The issuer of the server certificate, such as {kind: ClusterIssuer, name: internal-ca}. It must
    # provide ca.crt. Members trust all of its client certificates. By default, the chart creates a CA.
    issuerRef: {}

auth:
  # An existing secret with the root password. Setting it enables authentication.
  rootPasswordSecret: ""
  rootPasswordKey: password
  jwt:
    # An existing secret with a private key. Setting it replaces simple tokens with JWTs.
    secret: ""
    key: key
    signMethod: RS256
    ttl: 10m

# Autopilot is always on, because it lets all pods share their flags.
autopilot:
  # History that an early compaction keeps when the database nears its quota.
  minHistory: 5m

backup:
  # Such as s3://bucket/path. Pass credentials with extraEnvFrom or serviceAccount.annotations.
  # A file:// URL needs a volume that all pods share and that outlives them, so not a hostPath.
  url: ""
  # The time between uploads, and thus what a restore can lose.
  interval: 10s
  retention: 72h
  snapshotInterval: 6h
  # The age public keys to encrypt to.
  recipients: []
  # An existing secret whose `key` key holds the secret that authenticates backups and restores.
  authKeySecret: ""

# Restores a backup if all volumes are empty.
restore:
  # Without persistence, the pods always restore the latest state of backup.url.
  url: ""
  # latest, a time, or a revision as a string (--set-string).
  to: latest
  timeline: ""
  # An existing secret whose `identity` key holds the age secret keys.
  identitySecret: ""
  # Whether to start an empty cluster if the URL has no backup.
  allowEmpty: false

# Bytes, or a size such as 8Gi or 8GB. The volume must be larger, and should hold twice the quota
# plus 2 GB.
quotaBytes: 2Gi
# How much history to keep. Use "0" if the clients compact, as Kubernetes does.
autoCompactionRetention: 1h
# With `revision`, the retention is a number of revisions.
autoCompactionMode: periodic

# Kubernetes rejects changes after the installation, except to expandedSize.
persistence:
  # With false, the data is in an emptyDir, and backup.url is required. The README says what that
  # can lose.
  enabled: true
  size: 10Gi
  # The size to which you have resized all volume claims. It only permits a larger quota.
  expandedSize: ""
  labels: {}
  annotations: {}
  # Empty selects the default class.
  storageClass: ""

# A member sizes its caches and buffers to fit `limits.memory`, or else the memory of its node.
resources:
  requests: {cpu: 100m, memory: 512Mi}

# Each probe accepts all fields of a Kubernetes probe.
startupProbe:
  enabled: true
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 5
  timeoutSeconds: 5
  # A member does not respond while it waits for its peers or restores, so allow an hour.
  failureThreshold: 720
livenessProbe:
  enabled: true
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 15
  failureThreshold: 8
# Without this probe, a rolling update does not wait for a member before it stops the next one.
readinessProbe:
  enabled: true
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 5
  timeoutSeconds: 15

# How long a pod keeps serving after it is told to stop. Meanwhile, the Service stops sending it new
# connections, and DNS caches drop the old addresses of pods that restarted before. Use at least half
# of the TTL of the cluster's DNS, or a rolling update can leave two members unable to connect.
shutdownDelaySeconds: 15
# How long the member may take to stop after that delay.
terminationGracePeriodSeconds: 30

# `required` never puts two members on one node. `preferred` also works on small test clusters.
antiAffinity: preferred
# A podAntiAffinity here replaces antiAffinity. The other kinds add to it.
affinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# With {type: OnDelete}, you restart each pod yourself.
updateStrategy: {type: RollingUpdate}

# The jobs that create certificates, prepare upgrades and enable authentication, and the test pod.
hooks:
  # Creates the generated secrets. It is not used with existing secrets or cert-manager.
  # Any image with kubectl on its PATH works. Choose one that you trust, because it sees the keys,
  # and pin it with `digest`. Keep a registry in the name, because CRI-O 1.34 rejects short names.
  # An empty tag selects the cluster's minor version, because kubectl supports only its neighbors.
  kubectlImage: {registry: registry.k8s.io, repository: kubectl, tag: "", digest: ""}
  podLabels: {}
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

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

serviceAccount:
  create: true
  name: ""
  annotations: {}

podDisruptionBudget:
  enabled: true

# Lets only members connect to the peer port, which gives full control of the cluster.
networkPolicy:
  enabled: true
  # Sources that may reach the client and metrics ports, such as [{podSelector: {}}]. Empty allows all.
  allowFrom: []

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  # kube-prometheus-stack selects monitors by a `release` label.
  labels: {}

# The alert rules for this release. Needs serviceMonitor.enabled.
prometheusRule:
  enabled: false
  labels: {}
  # Names of alerts to leave out.
  disabledAlerts: []

# A ConfigMap for Grafana's dashboard sidecar. One dashboard shows all clusters.
dashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}

# Additional etcd flags, such as --election-timeout=2000.
extraArgs: []
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
