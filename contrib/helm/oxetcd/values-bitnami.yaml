# Takes over a release of Bitnami's etcd chart that is named `etcd`, and has three replicas and
# otherwise default values. The comments name the Bitnami values that each setting must match.
bitnamiLayout: true
nameOverride: etcd

# replicaCount
replicas: 3

# persistence.size and persistence.storageClass
persistence: {size: 8Gi, storageClass: ""}

# auth.client.secureTransport and auth.peer.secureTransport; auth.client.enableAuthentication
tls: {enabled: false, clientCertAuth: false}

auth:
  # auth.rbac. Use "" if authentication is off, because this setting would turn it on.
  rootPasswordSecret: etcd
  rootPasswordKey: etcd-root-password
  # auth.token. With the same key, clients keep their tokens.
  jwt: {secret: etcd-jwt-token, key: jwt-token.pem}

# The values of the same names. Bitnami's chart keeps all history by default. This one still compacts
# near the quota, down to autopilot.minHistory.
autoCompactionMode: periodic
autoCompactionRetention: "0"

# ETCD_QUOTA_BACKEND_BYTES in extraEnvVars
quotaBytes: 2Gi

# containerSecurityContext and podSecurityContext, which determine the owner of the files.
podSecurityContext: {runAsUser: 1001, runAsGroup: 1001, fsGroup: 1001}
