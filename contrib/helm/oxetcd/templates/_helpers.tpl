{{/* The name of the StatefulSet and the client Service. It leaves space for suffixes. */}}
{{- define "oxetcd.name" -}}
{{- $suffixed := printf "%s-%s" .Release.Name (.Values.nameOverride | default "oxetcd") -}}
{{- $name := ternary .Release.Name $suffixed (contains (.Values.nameOverride | default "etcd") .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "oxetcd.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "oxetcd" | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the members, but not the pods of the hook jobs. */}}
{{- define "oxetcd.selector" -}}
{{ include "oxetcd.labels" . }}
app.kubernetes.io/component: {{ ternary "etcd" "member" .Values.bitnamiLayout }}
{{- end }}

{{/*
The metadata of a resource. Takes a list of the context, a suffix for the name and, optionally, a
dict with any of `name`, `labels` and `annotations`.
*/}}
{{- define "oxetcd.metadata" -}}
{{- $ := first . -}}
{{- $own := index (append . dict) 2 -}}
{{- $standard := dict
  "app.kubernetes.io/managed-by" $.Release.Service
  "app.kubernetes.io/version" $.Chart.AppVersion
  "helm.sh/chart" (printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_") -}}
metadata:
  name: {{ $own.name | default (print (include "oxetcd.name" $) (index . 1)) | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ merge (include "oxetcd.labels" $ | fromYaml) ($own.labels | default dict) $.Values.commonLabels $standard | toJson }}
  {{- with merge dict ($own.annotations | default dict) $.Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{- define "oxetcd.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary (include "oxetcd.name" .) "default" .Values.serviceAccount.create) | quote }}
{{- end }}

{{- define "oxetcd.serviceURL" -}}
{{ include "oxetcd.scheme" . }}://{{ include "oxetcd.name" . }}.{{ .Release.Namespace }}.svc:{{ .Values.service.port }}
{{- end }}

{{- define "oxetcd.peerService" -}}
{{ include "oxetcd.name" . }}-{{ ternary "headless" "peers" .Values.bitnamiLayout }}
{{- end }}

{{/* The Prometheus job. The alert rules need one per cluster, with "etcd" in its name. */}}
{{- define "oxetcd.metricsJob" -}}
{{- $job := printf "%s/%s" .Release.Namespace (include "oxetcd.name" .) -}}
{{ ternary $job (print $job "/etcd") (contains "etcd" $job) }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "oxetcd.domain" -}}
{{ include "oxetcd.peerService" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "oxetcd.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{/* Is not empty if the chart's own job creates the TLS secrets. */}}
{{- define "oxetcd.generatesCertificates" -}}
{{ if and .Values.tls.enabled (not .Values.tls.certManager.enabled) (not .Values.tls.peerSecret) }}true{{ end }}
{{- end }}

{{/* The names in a certificate. Takes a list of the context and "server", "peer" or "client". */}}
{{- define "oxetcd.certificateNames" -}}
{{- $ := first . -}}
{{- $name := include "oxetcd.name" $ -}}
{{- $pods := printf "*.%s" (include "oxetcd.domain" $) -}}
{{- if eq (last .) "server" -}}
{{- $service := printf "%s.%s" $name $.Release.Namespace -}}
{{- $names := list $pods $name $service (print $service ".svc") (print $service ".svc." $.Values.clusterDomain) -}}
{{- $addresses := list -}}
{{- /* Loopback serves `kubectl port-forward`, but an external issuer may refuse it. */ -}}
{{- if not $.Values.tls.certManager.issuerRef -}}
{{- $names = append $names "localhost" -}}
{{- $addresses = list "127.0.0.1" -}}
{{- end -}}
dnsNames: {{ concat $names $.Values.tls.extraDnsNames | toJson }}
{{- with concat $addresses $.Values.tls.extraIPs }}
ipAddresses: {{ toJson . }}
{{- end }}
{{- else -}}
{{- /* A certificate without a subject needs a name. A client's must match no server. */ -}}
dnsNames: [{{ ternary $pods "client.invalid" (eq (last .) "peer") | quote }}]
{{- end -}}
{{- end }}

{{/* The name of a TLS secret. Takes a list of the context and "server" or "peer". */}}
{{- define "oxetcd.tlsSecret" -}}
{{- $ := first . -}}
{{ get $.Values.tls (print (last .) "Secret") | default (print (include "oxetcd.name" $) "-" (last .)) }}
{{- end }}

{{/* The volume of a TLS secret. Takes a list of the context and "server" or "peer". */}}
{{- define "oxetcd.tlsVolume" -}}
- name: {{ last . }}-tls
  secret:
    defaultMode: 0440
    secretName: {{ include "oxetcd.tlsSecret" . | quote }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "oxetcd.pod" -}}
{{- /* A Service named etcd would otherwise define ETCD_* variables. */ -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ concat .Values.image.pullSecrets .Values.imagePullSecrets | toJson }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
{{- end }}

{{/* The fields that all containers share. Takes a list of the context and the values of an image. */}}
{{- define "oxetcd.container" -}}
{{- $ := first . -}}
{{- $image := last . -}}
image: "{{ with $image.registry }}{{ . }}/{{ end }}{{ $image.repository }}:{{ $image.tag | default $.Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ $.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{ toJson $.Values.securityContext }}
{{- end }}
