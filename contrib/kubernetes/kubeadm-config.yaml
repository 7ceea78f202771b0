# A control plane on oxetcd: kubeadm takes `imageRepository/etcd:imageTag` for its static pod.
#   cargo run -p xtask -- release image          # makes the image; push it where the nodes can pull it
#   kubeadm init --config kubeadm-config.yaml
# An existing control plane: change etcd.local in the ConfigMap kube-system/kubeadm-config in the same way and run
# `kubeadm upgrade node` on one node after the other; data stay.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  local:
    imageRepository: registry.example.com/oxetcd
    imageTag: 3.7.5-oxetcd.0.1.0
    dataDir: /var/lib/etcd
    extraArgs:
      - name: quota-backend-bytes
        value: "8589934592"
      - name: auto-compaction-mode
        value: periodic
      - name: auto-compaction-retention
        value: 5m
