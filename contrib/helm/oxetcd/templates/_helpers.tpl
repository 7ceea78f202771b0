{{/* The name of the StatefulSet and the client Service. It leaves space for suffixes. */}}
{{- define "oxetcd.name" -}}
{{- ternary .Release.Name (printf "%s-oxetcd" .Release.Name) (contains "etcd" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "oxetcd.labels" -}}
app.kubernetes.io/name: oxetcd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the members, but not the pods of the hook jobs. */}}
{{- define "oxetcd.selector" -}}
{{ include "oxetcd.labels" . }}
app.kubernetes.io/component: member
{{- end }}

{{/* The metadata of a resource. Takes a list of the context and a suffix for the name. */}}
{{- define "oxetcd.metadata" -}}
{{- $ := first . -}}
metadata:
  name: {{ include "oxetcd.name" $ }}{{ last . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "oxetcd.labels" $ | nindent 4 }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "oxetcd.domain" -}}
{{ include "oxetcd.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "oxetcd.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{/* The volume of a TLS secret. Takes a list of the context and "server" or "peer". */}}
{{- define "oxetcd.tlsVolume" -}}
{{- $ := first . -}}
{{- $key := printf "%sSecret" (last .) -}}
- name: {{ last . }}-tls
  secret:
    defaultMode: 0440
    {{- if $.Values.tls.certManager.enabled }}
    secretName: {{ include "oxetcd.name" $ }}-{{ last . }}
    {{- else }}
    secretName: {{ get $.Values.tls $key | required (printf "tls.enabled needs tls.%s or tls.certManager.enabled" $key) | quote }}
    {{- end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "oxetcd.pod" -}}
automountServiceAccountToken: false
{{- /* A Service named etcd would otherwise define ETCD_* variables. */}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "oxetcd.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/*
A hook job that runs a shell script with etcdctl configured. Takes a list of the context, the job's
name, its hooks and the script. The script must be safe to repeat.
*/}}
{{- define "oxetcd.job" -}}
{{- $ := first . -}}
{{- $endpoints := list -}}
{{- range until (int $.Values.replicas) -}}
{{- $endpoints = append $endpoints (printf "%s://%s-%d.%s:2379" (include "oxetcd.scheme" $) (include "oxetcd.name" $) . (include "oxetcd.domain" $)) -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
{{ include "oxetcd.metadata" (list $ (printf "-%s" (index . 1))) }}
  annotations:
    helm.sh/hook: {{ index . 2 }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- if hasPrefix "pre-" (index . 2) }}
  # End within Helm's default timeout, so that nothing changes after the upgrade has failed.
  activeDeadlineSeconds: 240
  {{- else }}
  # Outlast a slow first start or restore.
  backoffLimit: 30
  {{- end }}
  template:
    metadata:
      annotations: {{ toJson $.Values.hooks.podAnnotations }}
      labels:
        {{- include "oxetcd.labels" $ | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "oxetcd.pod" $ | nindent 6 }}
      containers:
        - name: etcdctl
          {{- include "oxetcd.container" $ | nindent 10 }}
          command:
            - /bin/sh
            - -euc
            - |
              {{- last . | nindent 14 }}
          resources: {{ toJson $.Values.hooks.resources }}
          env:
            - {name: ETCDCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
            - {name: ETCDCTL_DIAL_TIMEOUT, value: 60s}
            - {name: ETCDCTL_COMMAND_TIMEOUT, value: 60s}
            {{- with $.Values.auth.rootPasswordSecret }}
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: password}
            {{- end }}
      {{- if $.Values.tls.enabled }}
            - {name: ETCDCTL_CACERT, value: /run/etcd/server/ca.crt}
            - {name: ETCDCTL_CERT, value: /run/etcd/server/tls.crt}
            - {name: ETCDCTL_KEY, value: /run/etcd/server/tls.key}
          volumeMounts:
            - {name: server-tls, mountPath: /run/etcd/server, readOnly: true}
      volumes:
        {{- include "oxetcd.tlsVolume" (list $ "server") | nindent 8 }}
      {{- end }}
{{- end }}

{{- define "oxetcd.enableAuth" -}}
status=$(etcdctl auth status)
case $status in *"Status: true"*) exit 0 ;; esac
etcdctl user get root 2>/dev/null || etcdctl user add root --new-user-password="$ETCDCTL_PASSWORD"
etcdctl auth enable
{{- end }}

{{/* Removes the members of the pods that a lower `replicas` deletes. */}}
{{- define "oxetcd.scaleDown" -}}
members=$(etcdctl member list)
echo "$members" | while IFS=, read -r id _ _ url _; do
  # Match the URL, because a member that has never started has no name.
  case $url in
    *://{{ include "oxetcd.name" . }}-[{{ .Values.replicas }}-9].{{ include "oxetcd.domain" . }}:2380) etcdctl member remove "$id" ;;
  esac
done
{{- end }}
