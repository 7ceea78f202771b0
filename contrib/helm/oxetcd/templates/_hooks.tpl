{{/* The metadata of a hook. Takes a list of the context, a name suffix, the events and a weight. */}}
{{- define "oxetcd.hookMetadata" -}}
{{- $annotations := dict
  "helm.sh/hook" (index . 2)
  "helm.sh/hook-weight" (toString (index . 3))
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" -}}
{{ include "oxetcd.metadata" (list (first .) (index . 1) (dict "annotations" $annotations)) }}
{{- end }}

{{/* The name of the state ConfigMap. It ignores the name overrides, so that hooks detect their change. */}}
{{- define "oxetcd.stateName" -}}
{{ .Release.Name }}-{{ kebabcase .Chart.Name }}-state
{{- end }}

{{/* The metadata of a job's pod. */}}
{{- define "oxetcd.hookPodMetadata" -}}
metadata:
  labels: {{ merge (include "oxetcd.labels" . | fromYaml) .Values.hooks.podLabels .Values.commonLabels | toJson }}
  annotations: {{ toJson .Values.hooks.podAnnotations }}
{{- end }}

{{/* A container that runs files/NAME.sh. Takes a list of the context and the name. */}}
{{- define "oxetcd.script" -}}
{{- $ := first . -}}
- name: {{ last . }}
  {{- include "oxetcd.container" (list $ $.Values.image) | nindent 2 }}
  resources: {{ toJson $.Values.hooks.resources }}
  command:
    - /bin/sh
    - -euc
    - |
      {{- $.Files.Get (printf "files/%s.sh" (last .)) | trim | nindent 6 }}
{{- end }}

{{/*
The spec of a pod that runs a script with etcdctl configured. Takes a list of the context and the
script's name. It ends with the container's `env`, so that the caller can append to it.
*/}}
{{- define "oxetcd.etcdctlPod" -}}
{{- $ := first . -}}
{{- /* The prepare job also runs before the secrets exist. */ -}}
{{- $optional := eq (last .) "prepare" -}}
{{- /* The auth job waits for the first start, because a retry would leave the cluster open longer. */ -}}
{{- $timeout := ternary "60s" "10s" (eq (last .) "enable-auth") -}}
{{- $endpoints := list -}}
{{- range until (int $.Values.replicas) -}}
{{- $endpoints = append $endpoints (printf "%s://%s-%d.%s:2379" (include "oxetcd.scheme" $) (include "oxetcd.name" $) . (include "oxetcd.domain" $)) -}}
{{- end -}}
restartPolicy: Never
automountServiceAccountToken: false
affinity: {{ pick $.Values.affinity "nodeAffinity" | toJson }}
{{ include "oxetcd.pod" $ }}
{{- if $.Values.tls.enabled }}
volumes:
  {{- include "oxetcd.tlsVolume" (list $ "server") | nindent 2 }}
      optional: {{ $optional }}
{{- end }}
containers:
  {{- include "oxetcd.script" . | nindent 2 }}
    {{- if $.Values.tls.enabled }}
    volumeMounts:
      - {name: server-tls, mountPath: /run/etcd/server, readOnly: true}
    {{- end }}
    env:
      - {name: ETCDCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
      - {name: ETCDCTL_DIAL_TIMEOUT, value: {{ $timeout }}}
      - {name: ETCDCTL_COMMAND_TIMEOUT, value: {{ $timeout }}}
      {{- with $.Values.auth.rootPasswordSecret }}
      - {name: ETCDCTL_USER, value: root}
      - name: ETCDCTL_PASSWORD
        valueFrom:
          secretKeyRef: {name: {{ quote . }}, key: {{ quote $.Values.auth.rootPasswordKey }}, optional: {{ $optional }}}
      {{- end }}
      {{- if $.Values.tls.enabled }}
      - {name: ETCDCTL_CACERT, value: /run/etcd/server/ca.crt}
      - {name: ETCDCTL_CERT, value: /run/etcd/server/tls.crt}
      - {name: ETCDCTL_KEY, value: /run/etcd/server/tls.key}
      {{- end }}
{{- end }}
