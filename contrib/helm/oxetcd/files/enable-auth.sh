# Creates the root user and enables authentication. It is safe to repeat.
status=$(etcdctl auth status)
case $status in *"Status: true"*) exit 0 ;; esac

etcdctl user get root 2>/dev/null || etcdctl user add root --new-user-password="$ETCDCTL_PASSWORD"
etcdctl auth enable
