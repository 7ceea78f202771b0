{{- /* The job runs before the ConfigMap is updated, so it sees the previous revision without `lookup`. */}}
{{- $stateName := include "oxetcd.stateName" . }}
{{- $peerSecret := printf "secret/%s" (include "oxetcd.tlsSecret" (list . "peer")) }}
{{- $state := dict
  "REPLICAS" (toString .Values.replicas)
  "PERSISTENCE" (toString .Values.persistence.enabled)
  "SELECTOR" (include "oxetcd.selector" . | fromYaml | toJson)
  "PEER_URL" (printf "%s://%s-N.%s:2380" (include "oxetcd.scheme" .) (include "oxetcd.name" .) (include "oxetcd.domain" .))
  "PEER_SOURCE" (ternary "cert-manager" $peerSecret .Values.tls.certManager.enabled) }}
apiVersion: v1
kind: ConfigMap
{{ include "oxetcd.metadata" (list . "" (dict "name" $stateName)) }}
data: {{ toJson $state }}
---
apiVersion: batch/v1
kind: Job
{{- /* An installation needs the job only to check existing secrets. */}}
{{- $events := print (empty .Values.tls.peerSecret | ternary "" "pre-install,") "pre-upgrade,pre-rollback" }}
{{- /* It is the last hook, so that no other can fail after members were removed. */}}
{{ include "oxetcd.hookMetadata" (list . "-prepare" $events 4) }}
spec:
  # End within Helm's default timeout, so that nothing changes after the upgrade has failed.
  activeDeadlineSeconds: 240
  backoffLimit: 3
  template:
    {{- include "oxetcd.hookPodMetadata" . | nindent 4 }}
    spec:
      {{- include "oxetcd.etcdctlPod" (list . "prepare") | nindent 6 }}
            - {name: STATE, value: {{ quote $stateName }}}
            {{- range $key, $value := $state }}
            - {name: {{ $key }}, value: {{ quote $value }}}
            - name: LIVE_{{ $key }}
              valueFrom:
                configMapKeyRef: {name: {{ quote $stateName }}, key: {{ $key }}, optional: true}
            {{- end }}
            {{- if .Values.tls.enabled }}
            {{- range list "server" "peer" }}
            - name: {{ upper . }}_CA
              valueFrom:
                secretKeyRef: {name: {{ include "oxetcd.tlsSecret" (list $ .) | quote }}, key: ca.crt, optional: true}
            {{- end }}
            {{- end }}
