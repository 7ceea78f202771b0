# Checks that every pod is a healthy voter, and that the client Service works. It writes no key.

# Right after a rollout, DNS caches can still have a pod's old address, typically for 30 seconds.
deadline=$(($(date +%s) + 45))
until etcdctl endpoint health; do
  [ "$(date +%s)" -lt $deadline ] || exit 1
  sleep 1
done

members=$(ETCDCTL_ENDPOINTS=$SERVICE_URL etcdctl member list)
echo "$members"

voters=$(echo "$members" | awk -F ', ' '$6 == "false" { n++ } END { print n + 0 }')
if [ "$voters" -ne "$REPLICAS" ]; then
  echo "Error: the cluster has $voters voters instead of $REPLICAS. Run \`etcdctl check doctor\`." >&2
  exit 1
fi
