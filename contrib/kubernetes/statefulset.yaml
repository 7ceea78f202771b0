# A three-member TLS cluster for applications in Kubernetes. Create the certificates first:
#   contrib/tls-setup/tls-setup '*.etcd.default.svc.cluster.local' etcd.default.svc etcd-client.default.svc
#   kubectl create secret generic etcd-tls --from-file=certs/ca.crt --from-file=certs/peer-ca.crt \
#     --from-file=certs/server.crt --from-file=certs/server.key --from-file=certs/peer.crt --from-file=certs/peer.key
apiVersion: v1
kind: Service
metadata:
  name: etcd
  labels: {app: etcd}
spec:
  clusterIP: None
  # Members must find one another before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: etcd}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: v1
kind: Service
metadata:
  name: etcd-client
  labels: {app: etcd}
spec:
  selector: {app: etcd}
  ports:
    - {name: client, port: 2379}
---
# Quorum requires two of the three members.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: etcd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
spec:
  serviceName: etcd
  replicas: 3
  # Ordered startup would deadlock, because the first member is not ready until there is quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: etcd}
  template:
    metadata:
      labels: {app: etcd}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: etcd}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        fsGroup: 65534
        seccompProfile:
          type: RuntimeDefault
      # The Services would otherwise define ETCD_* variables.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 45
      containers:
        - name: etcd
          image: registry.example.com/oxetcd/etcd:3.7.5-oxetcd.0.2.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: HOST
              value: $(POD_NAME).etcd.$(POD_NAMESPACE).svc.cluster.local
            - name: DOMAIN
              value: etcd.$(POD_NAMESPACE).svc.cluster.local
          command:
            - /usr/local/bin/etcd
            - --name=$(POD_NAME)
            # Use a subdirectory because the volume root contains lost+found and fsGroup makes it
            # group-accessible.
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(HOST):2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(HOST):2380
            - --initial-cluster=etcd-0=https://etcd-0.$(DOMAIN):2380,etcd-1=https://etcd-1.$(DOMAIN):2380,etcd-2=https://etcd-2.$(DOMAIN):2380
            # A pod with an empty volume joins the running cluster. It bootstraps one only if all
            # the pods listed above report that they have no data.
            - --autopilot=true
            - --initial-cluster-token=etcd
            - --cert-file=/etc/etcd/server.crt
            - --key-file=/etc/etcd/server.key
            - --trusted-ca-file=/etc/etcd/ca.crt
            - --client-cert-auth=true
            - --peer-cert-file=/etc/etcd/peer.crt
            - --peer-key-file=/etc/etcd/peer.key
            # Peers have their own CA, because the peer port gives full control of the cluster.
            - --peer-trusted-ca-file=/etc/etcd/peer-ca.crt
            - --peer-client-cert-auth=true
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --feature-gates=InitialCorruptCheck=true
            - --auto-compaction-mode=periodic
            - --auto-compaction-retention=1h
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Keep serving until the Service has stopped sending connections here, and DNS caches have
          # dropped the old addresses of the pods that restarted before. Needs Kubernetes 1.30.
          lifecycle:
            preStop:
              sleep: {seconds: 15}
          # Do not use /health, because restarting a member does not fix a missing leader.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 3
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 60
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tls, mountPath: /etc/etcd, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: etcd-tls
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
