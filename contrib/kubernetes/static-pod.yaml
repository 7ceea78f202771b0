# /etc/kubernetes/manifests/etcd.yaml as kubeadm generates it, for manual setups. It uses kubeadm's
# certificates (`kubeadm init phase certs etcd-server` and related phases). Replace 10.0.0.1 and
# node-1 with the node's address and name.
apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
  labels:
    component: etcd
    tier: control-plane
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: etcd
      image: registry.example.com/oxetcd/etcd:3.7.5-oxetcd.0.2.0
      command:
        - etcd
        - --name=node-1
        - --advertise-client-urls=https://10.0.0.1:2379
        - --cert-file=/etc/kubernetes/pki/etcd/server.crt
        - --client-cert-auth=true
        - --data-dir=/var/lib/etcd
        - --feature-gates=InitialCorruptCheck=true
        - --initial-advertise-peer-urls=https://10.0.0.1:2380
        - --initial-cluster=node-1=https://10.0.0.1:2380
        - --key-file=/etc/kubernetes/pki/etcd/server.key
        - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
        - --listen-metrics-urls=http://127.0.0.1:2381
        - --listen-peer-urls=https://10.0.0.1:2380
        # Added to kubeadm's flags. It keeps client certificates off the peer port; see README.md.
        - --peer-cert-allowed-hostname=localhost
        - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
        - --peer-client-cert-auth=true
        - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
        - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --snapshot-count=10000
        - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --watch-progress-notify-interval=5s
      ports:
        - name: probe-port
          containerPort: 2381
      livenessProbe:
        httpGet: {host: 127.0.0.1, path: /livez, port: probe-port, scheme: HTTP}
        initialDelaySeconds: 10
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 8
      readinessProbe:
        httpGet: {host: 127.0.0.1, path: /readyz, port: probe-port, scheme: HTTP}
        periodSeconds: 1
        timeoutSeconds: 15
        failureThreshold: 3
      startupProbe:
        httpGet: {host: 127.0.0.1, path: /readyz, port: probe-port, scheme: HTTP}
        initialDelaySeconds: 10
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 24
      resources:
        requests:
          cpu: 100m
          memory: 100Mi
      volumeMounts:
        - {name: etcd-data, mountPath: /var/lib/etcd}
        - {name: etcd-certs, mountPath: /etc/kubernetes/pki/etcd, readOnly: true}
  volumes:
    - name: etcd-data
      hostPath: {path: /var/lib/etcd, type: DirectoryOrCreate}
    - name: etcd-certs
      hostPath: {path: /etc/kubernetes/pki/etcd, type: DirectoryOrCreate}
