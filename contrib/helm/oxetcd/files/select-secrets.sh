# Selects the manifest that kubectl creates: all TLS secrets if none exists, and otherwise nothing.
# LIVE_PEER_URL is set if the release is installed, and each other LIVE_ variable if its secret exists.

if [ -n "${LIVE_SERVER:-}" ] && [ -n "${LIVE_PEER:-}" ]; then
  echo "Keeping the existing certificates."
  cp /run/etcd/candidates/nothing.json /run/etcd/selected/manifest.json
elif [ -n "${LIVE_PEER_URL:-}" ]; then
  echo "Error: the secret $NAME-server or $NAME-peer is missing, and the members at $LIVE_PEER_URL" \
    "would not trust a new one. If you changed the tls values or the names, revert them, because" \
    "they cannot change. Otherwise, recreate the secret from /run/etcd of a running pod, or" \
    "uninstall and install the release, and keep its volume claims. On a first installation," \
    "use a tool that runs Helm's hooks before the other resources." >&2
  exit 1
elif [ -n "${LIVE_SERVER:-}${LIVE_PEER:-}${LIVE_SERVER_CA:-}${LIVE_CLIENT:-}" ]; then
  echo "Error: only some of the secrets $NAME-server, $NAME-server-ca, $NAME-client and $NAME-peer" \
    "exist. If nothing uses them, delete them to get new CAs." >&2
  exit 1
else
  cp /run/etcd/candidates/secrets.json /run/etcd/selected/manifest.json
fi
