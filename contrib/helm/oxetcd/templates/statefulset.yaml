{{- $name := include "oxetcd.name" . }}
{{- $domain := include "oxetcd.domain" . }}
{{- $scheme := include "oxetcd.scheme" . }}
{{- include "oxetcd.validateValues" . }}
{{- include "oxetcd.validateBitnami" . }}
{{- include "oxetcd.validateUpgrade" . }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:2380" $name . $scheme $name . $domain) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "oxetcd.metadata" (list . "") }}
spec:
  serviceName: {{ include "oxetcd.peerService" . }}
  replicas: {{ .Values.replicas }}
  # Ordered startup would deadlock, because the first member is not ready without a quorum.
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson .Values.updateStrategy }}
  selector:
    matchLabels:
      {{- include "oxetcd.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "oxetcd.selector" . | fromYaml) .Values.podLabels .Values.commonLabels | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      serviceAccountName: {{ include "oxetcd.serviceAccount" . }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add .Values.shutdownDelaySeconds .Values.terminationGracePeriodSeconds }}
      {{- include "oxetcd.pod" . | nindent 6 }}
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "oxetcd.selector" . | fromYaml)) }}
      affinity:
        {{- range $kind, $rules := .Values.affinity }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
        {{- end }}
      containers:
        - name: etcd
          {{- include "oxetcd.container" (list . .Values.image) | nindent 10 }}
          command:
            - /usr/local/bin/etcd
            - --name=$(POD_NAME)
            # Use a subdirectory, because fsGroup makes the volume's root accessible to the group.
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --initial-cluster={{ join "," $members }}
            - --autopilot=true
            - --autopilot-min-history={{ .Values.autopilot.minHistory }}
            - --quota-backend-bytes={{ include "oxetcd.bytes" .Values.quotaBytes }}
            - --auto-compaction-mode={{ .Values.autoCompactionMode }}
            - --auto-compaction-retention={{ include "oxetcd.retention" . }}
            {{- if .Values.tls.enabled }}
            - --cert-file=/run/etcd/server/tls.crt
            - --key-file=/run/etcd/server/tls.key
            {{- if .Values.tls.clientCertAuth }}
            - --trusted-ca-file=/run/etcd/server/ca.crt
            - --client-cert-auth=true
            {{- end }}
            - --peer-cert-file=/run/etcd/peer/tls.crt
            - --peer-key-file=/run/etcd/peer/tls.key
            - --peer-trusted-ca-file=/run/etcd/peer/ca.crt
            - --peer-client-cert-auth=true
            {{- if not (and .Values.tls.peerSecret .Values.tls.verifyPeerAddresses) }}
            # Only members have certificates from this CA, so their addresses need no DNS check.
            - --peer-skip-client-san-verification=true
            {{- end }}
            {{- end }}
            {{- with .Values.auth.jwt }}
            {{- if .secret }}
            - --auth-token=jwt,priv-key=/run/etcd/jwt/{{ .key }},sign-method={{ .signMethod }},ttl={{ .ttl }}
            {{- end }}
            {{- end }}
            {{- with .Values.backup }}
            {{- if .url }}
            - --backup-url={{ .url }}
            - --backup-interval={{ .interval }}
            - --backup-retention={{ .retention }}
            - --backup-snapshot-interval={{ .snapshotInterval }}
            - --backup-recipients={{ join "," .recipients }}
            {{- end }}
            {{- end }}
            {{- if .Values.backup.authKeySecret }}
            - --backup-auth-key-file=/run/etcd/backup/key
            {{- end }}
            {{- with .Values.restore }}
            {{- if or .url (not $.Values.persistence.enabled) }}
            - --restore-url={{ .url | default $.Values.backup.url }}
            - --restore-to={{ .to }}
            - --restore-timeline={{ .timeline }}
            - --restore-allow-empty={{ .allowEmpty }}
            {{- end }}
            {{- if .identitySecret }}
            - --restore-identity-file=/run/etcd/restore/identity
            {{- end }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # For `etcdctl backup verify`. An emptyDir at /tmp would keep nodes from being drained.
            - {name: TMPDIR, value: /var/lib/etcd}
            # The ETCDCTL variables let `kubectl exec` run etcdctl without flags.
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
            {{- if .Values.tls.enabled }}
            - {name: ETCDCTL_CACERT, value: /run/etcd/server/ca.crt}
            - {name: ETCDCTL_CERT, value: /run/etcd/server/tls.crt}
            - {name: ETCDCTL_KEY, value: /run/etcd/server/tls.key}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          envFrom: {{ toJson .Values.extraEnvFrom }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- range $kind, $probe := pick .Values "startupProbe" "livenessProbe" "readinessProbe" }}
          {{- if $probe.enabled }}
          {{- /* A probe has one handler, so a custom one replaces the default. */}}
          {{- if or $probe.exec $probe.tcpSocket $probe.grpc }}
          {{- $probe = omit $probe "httpGet" }}
          {{- end }}
          {{ $kind }}: {{ omit $probe "enabled" | toJson }}
          {{- end }}
          {{- end }}
          # This also paces a rolling update. minReadySeconds cannot, because Kubernetes 1.33 ignores
          # it for parallel pods, and evictions always do.
          lifecycle:
            preStop:
              exec: {command: [/bin/sleep, {{ quote .Values.shutdownDelaySeconds }}]}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            {{- if .Values.tls.enabled }}
            - {name: server-tls, mountPath: /run/etcd/server, readOnly: true}
            - {name: peer-tls, mountPath: /run/etcd/peer, readOnly: true}
            {{- end }}
            {{- if .Values.backup.authKeySecret }}
            - {name: backup-auth-key, mountPath: /run/etcd/backup, readOnly: true}
            {{- end }}
            {{- if .Values.restore.identitySecret }}
            - {name: restore-identity, mountPath: /run/etcd/restore, readOnly: true}
            {{- end }}
            {{- if .Values.auth.jwt.secret }}
            - {name: jwt, mountPath: /run/etcd/jwt, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- if not .Values.persistence.enabled }}
        # A sizeLimit would evict all members at the same time.
        - {name: data, emptyDir: {}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- include "oxetcd.tlsVolume" (list . "server") | nindent 8 }}
        {{- include "oxetcd.tlsVolume" (list . "peer") | nindent 8 }}
        {{- end }}
        {{- with .Values.backup.authKeySecret }}
        - name: backup-auth-key
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.restore.identitySecret }}
        - name: restore-identity
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.auth.jwt.secret }}
        - name: jwt
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- range $field, $value := pick .Values.persistence "labels" "annotations" }}
        {{- if $value }}
        {{ $field }}: {{ toJson $value }}
        {{- end }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.persistence.size }}}
  {{- end }}
