{{- /*
Every render generates new keys, so the TLS secrets cannot be resources of the release. A hook holds
them as candidates, and a job creates them if they do not exist. The job has no permission to update
or delete a secret, so it cannot replace the certificates of a running cluster.
*/}}
{{- if include "oxetcd.generatesCertificates" . }}
{{- $name := include "oxetcd.name" . }}
{{- $days := 3650 }}
{{- $serverCA := genCAWithKey (print $name "-server-ca") $days (genPrivateKey "ecdsa") }}
{{- $peerCA := genCAWithKey (print $name "-peer-ca") $days (genPrivateKey "ecdsa") }}

{{- /* No certificate has a common name, because that would authenticate it as an etcd user. */}}
{{- $files := dict "server-ca" (dict "tls.crt" $serverCA.Cert "tls.key" $serverCA.Key) }}
{{- range $side, $ca := dict "server" $serverCA "client" $serverCA "peer" $peerCA }}
{{- $names := include "oxetcd.certificateNames" (list $ $side) | fromYaml }}
{{- $leaf := genSignedCertWithKey "" ($names.ipAddresses | default list) $names.dnsNames $days $ca (genPrivateKey "ecdsa") }}
{{- $_ := set $files $side (dict "tls.crt" $leaf.Cert "tls.key" $leaf.Key "ca.crt" $ca.Cert) }}
{{- end }}

{{- /* The secrets have no instance label, because Argo CD would track and then prune them. */}}
{{- $secrets := list }}
{{- range $suffix, $data := $files }}
{{- $metadata := dict "name" (print $name "-" $suffix) "namespace" $.Release.Namespace "labels" $.Values.commonLabels }}
{{- $secrets = append $secrets (dict "apiVersion" "v1" "kind" "Secret" "type" "kubernetes.io/tls" "metadata" $metadata "stringData" $data) }}
{{- end }}

{{- $events := "pre-install,pre-upgrade" }}
{{- $metadata := include "oxetcd.hookMetadata" (list . "-certgen" $events 1) }}
apiVersion: v1
kind: Secret
{{ $metadata }}
stringData:
  secrets.json: {{ dict "apiVersion" "v1" "kind" "List" "items" $secrets | toJson | quote }}
  # kubectl rejects an empty list, and its image has no shell to skip it. A review stores nothing.
  nothing.json: |
    {
      "apiVersion": "authorization.k8s.io/v1",
      "kind": "SelfSubjectRulesReview",
      "spec": {"namespace": {{ quote .Release.Namespace }}}
    }
---
apiVersion: v1
kind: ServiceAccount
{{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ $metadata }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "oxetcd.hookMetadata" (list . "-certgen" $events 2) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-certgen}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-certgen, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
{{ include "oxetcd.hookMetadata" (list . "-certgen" $events 3) }}
spec:
  activeDeadlineSeconds: 240
  backoffLimit: 2
  template:
    {{- include "oxetcd.hookPodMetadata" . | nindent 4 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}-certgen
      automountServiceAccountToken: true
      affinity: {{ pick .Values.affinity "nodeAffinity" | toJson }}
      {{- include "oxetcd.pod" . | nindent 6 }}
      initContainers:
        {{- include "oxetcd.script" (list . "select-secrets") | nindent 8 }}
          env:
            - {name: NAME, value: {{ quote $name }}}
            - name: LIVE_PEER_URL
              valueFrom:
                configMapKeyRef: {name: {{ include "oxetcd.stateName" . | quote }}, key: PEER_URL, optional: true}
            {{- range $suffix, $_ := $files }}
            - name: LIVE_{{ upper $suffix | replace "-" "_" }}
              valueFrom:
                secretKeyRef: {name: {{ $name }}-{{ $suffix }}, key: tls.crt, optional: true}
            {{- end }}
          volumeMounts:
            - {name: candidates, mountPath: /run/etcd/candidates, readOnly: true}
            - {name: selected, mountPath: /run/etcd/selected}
      containers:
        - name: kubectl
          {{- /* Kubernetes has published this image since 1.28. */}}
          {{- $tag := printf "v1.%d.0" (max 28 (semver .Capabilities.KubeVersion.Version).Minor) }}
          {{- $image := merge (deepCopy .Values.hooks.kubectlImage) (dict "tag" $tag) }}
          {{- include "oxetcd.container" (list . $image) | nindent 10 }}
          resources: {{ toJson .Values.hooks.resources }}
          command: [kubectl, create, --validate=false, --filename=/run/etcd/selected/manifest.json]
          volumeMounts:
            - {name: selected, mountPath: /run/etcd/selected, readOnly: true}
      volumes:
        - name: candidates
          secret: {secretName: {{ $name }}-certgen, defaultMode: 0440}
        - name: selected
          emptyDir: {medium: Memory}
{{- end }}
