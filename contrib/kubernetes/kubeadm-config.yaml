# Runs a control plane on oxetcd. kubeadm uses `imageRepository/etcd:imageTag` for its static pod.
#   cargo xtask release image          # then push the image to your registry
#   kubeadm init --config kubeadm-config.yaml
# To move an existing control plane to oxetcd or back, see README.md. Do not add automatic
# compaction here, because the API server compacts.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  local:
    imageRepository: registry.example.com/oxetcd
    imageTag: 3.7.5-oxetcd.0.2.0
    dataDir: /var/lib/etcd
    extraArgs:
      # Keeps client certificates off the peer port; see README.md.
      - name: peer-cert-allowed-hostname
        value: localhost
      - name: quota-backend-bytes
        value: "8589934592"
