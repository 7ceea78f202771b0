{{- $labels := dict "app.kubernetes.io/name" "etcd" "app.kubernetes.io/instance" "etcd" "app.kubernetes.io/component" "etcd" | toJson }}
{{- $domain := "etcd-headless.default.svc.cluster.local" }}
{{- $members := list }}
{{- range until (int .Values.replicaCount) }}
{{- $members = append $members (printf "etcd-%d=http://etcd-%d.%s:2380" . . $domain) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {name: etcd}
data: {etcd-root-password: {{ b64enc .Values.auth.rbac.rootPassword }}}
---
apiVersion: v1
kind: Secret
metadata: {name: etcd-jwt-token}
data: {jwt-token.pem: {{ genPrivateKey "rsa" | b64enc }}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: etcd}
---
apiVersion: v1
kind: Service
metadata: {name: etcd-headless}
spec: {clusterIP: None, selector: {{ $labels }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: etcd}
spec: {minAvailable: 51%, selector: {matchLabels: {{ $labels }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd-headless
  replicas: {{ .Values.replicaCount }}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      serviceAccountName: etcd
      securityContext: {fsGroup: 1001, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: etcd
          image: bitnami/etcd:{{ .Values.image.tag }}
          securityContext:
            runAsUser: 1001
            runAsGroup: 1001
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          lifecycle: {{ toJson .Values.lifecycleHooks }}
          env:
            - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- range $name, $value := dict
              "ON_K8S" "yes"
              "NAME" "$(MY_POD_NAME)"
              "DATA_DIR" "/bitnami/etcd/data"
              "AUTH_TOKEN" "jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m"
              "LISTEN_CLIENT_URLS" "http://0.0.0.0:2379"
              "LISTEN_PEER_URLS" "http://0.0.0.0:2380"
              "ADVERTISE_CLIENT_URLS" (printf "http://$(MY_POD_NAME).%s:2379,http://etcd.default.svc.cluster.local:2379" $domain)
              "INITIAL_ADVERTISE_PEER_URLS" (printf "http://$(MY_POD_NAME).%s:2380" $domain)
              "INITIAL_CLUSTER_TOKEN" "etcd-cluster-k8s"
              "INITIAL_CLUSTER" (join "," $members) }}
            - {name: ETCD_{{ $name }}, value: {{ quote $value }}}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: token, mountPath: /opt/bitnami/etcd/certs/token}
      volumes:
        - {name: token, secret: {secretName: etcd-jwt-token, defaultMode: 0400}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
