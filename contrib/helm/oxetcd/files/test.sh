# Checks that every pod is a healthy voter, and that the client Service works. It writes no key.
etcdctl endpoint health

members=$(ETCDCTL_ENDPOINTS=$SERVICE_URL etcdctl member list)
echo "$members"

voters=$(echo "$members" | awk -F ', ' '$6 == "false" { n++ } END { print n + 0 }')
if [ "$voters" -ne "$REPLICAS" ]; then
  echo "Error: the cluster has $voters voters instead of $REPLICAS. Run \`etcdctl check doctor\`." >&2
  exit 1
fi
