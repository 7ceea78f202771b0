# Rejects changes that would break the running cluster, and then removes the members whose pods a
# lower `replicas` deletes. It is safe to repeat. The LIVE_ variables come from the state ConfigMap,
# which still describes the previous revision, and are unset before the first installation.

fail() {
  echo "Error: $*" >&2
  exit 1
}

# Prints each certificate of a PEM bundle on one line.
certificates() {
  echo "$1" | awk '
    /-BEGIN/ { body = ""; next }
    /-END/ { print body; next }
    { gsub(/[ \t\r]/, ""); body = body $0 }'
}

if [ "${LIVE_PEER_URL:-$PEER_URL}" != "$PEER_URL" ]; then
  fail "the peer URLs cannot change from $LIVE_PEER_URL to $PEER_URL, because members store them." \
    "Revert tls.enabled, clusterDomain and the names, or restore a backup into a new release."
fi

if [ "${LIVE_SELECTOR:-$SELECTOR}" != "$SELECTOR" ]; then
  fail "the pod selector cannot change from $LIVE_SELECTOR. Revert nameOverride."
fi

if [ "${LIVE_PERSISTENCE:-$PERSISTENCE}" != "$PERSISTENCE" ]; then
  fail "persistence.enabled cannot change. Revert it, or restore a backup into a new release."
fi

if [ "${LIVE_PEER_SOURCE:-$PEER_SOURCE}" != "$PEER_SOURCE" ]; then
  fail "the source of peer certificates would change from $LIVE_PEER_SOURCE to $PEER_SOURCE, which" \
    "running members may not trust. Revert the tls values. If each source already trusts the CA" \
    "of the other, set PEER_SOURCE to $PEER_SOURCE in the ConfigMap $STATE, and try again."
fi

for ca in $(certificates "${PEER_CA:-}"); do
  if certificates "${SERVER_CA:-}" | grep -qxF "$ca"; then
    fail "ca.crt of the server and peer secrets share a CA, so any client could join as a member." \
      "Issue the peer certificate from a separate CA."
  fi
done

# Query the members even if `replicas` is unchanged, because `kubectl scale` may have added some.
if ! members=$(etcdctl member list); then
  if [ "${LIVE_REPLICAS:-0}" -gt "$REPLICAS" ]; then
    fail "cannot scale down, because listing the members failed." \
      "Set replicas back to $LIVE_REPLICAS until the cluster is healthy."
  fi

  # Other changes must apply while the cluster is down, because they may be the fix.
  echo "No cluster responds, so no member is removed."
  exit 0
fi

surplus=
surplus_endpoints=
remaining_voters=0
IFS='
'
for member in $members; do
  # Match the URL, because a member that has never started has no name.
  url=$(echo "$member" | awk -F ', ' '{ print $4 }')
  ordinal=${url#"${PEER_URL%%N*}"}
  ordinal=${ordinal%"${PEER_URL#*N}"}
  is_learner=$(echo "$member" | awk -F ', ' '{ print $6 }')

  # Keep members that run outside of this StatefulSet.
  case $ordinal in '' | *[!0-9]*) continue ;; esac

  if [ "$ordinal" -ge "$REPLICAS" ]; then
    # Remove unhealthy members first, because the quorum may need the healthy ones until then.
    if ETCDCTL_ENDPOINTS=${url%:*}:2379 etcdctl endpoint health; then
      surplus="$surplus ${member%%,*}"
      surplus_endpoints="$surplus_endpoints ${url%:*}:2379"
    else
      surplus="${member%%,*} $surplus"
    fi
  elif [ "$is_learner" = false ]; then
    remaining_voters=$((remaining_voters + 1))
    remaining_id=${member%%,*}
  fi
done
unset IFS

if [ -z "$surplus" ]; then
  exit 0
fi

if [ -z "${LIVE_REPLICAS:-}" ]; then
  fail "the cluster has more than $REPLICAS members, and the ConfigMap $STATE does not exist yet." \
    "Set replicas to the current number of pods, and scale down in a later upgrade."
fi

if [ "$remaining_voters" -ne "$REPLICAS" ] || ! etcdctl endpoint health; then
  fail "cannot scale down, because the first $REPLICAS pods are not all healthy voters." \
    "Run \`etcdctl check doctor\`, repair them, and try again."
fi

# Removing the leader would stop all writes, including the next removal, until an election.
for endpoint in $surplus_endpoints; do
  is_leader=$(ETCDCTL_ENDPOINTS=$endpoint etcdctl endpoint status | awk -F ', ' '{ print $9 }')
  if [ "$is_leader" = true ]; then
    ETCDCTL_ENDPOINTS=$endpoint etcdctl move-leader "$remaining_id"
  fi
done

for id in $surplus; do
  etcdctl member remove "$id"
done
