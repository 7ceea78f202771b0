{{- if .Values.auth.rootPasswordSecret }}
apiVersion: batch/v1
kind: Job
{{ include "oxetcd.hookMetadata" (list . "-auth" "post-install,post-upgrade" 0) }}
spec:
  # Outlast a slow first start or restore.
  backoffLimit: 30
  template:
    {{- include "oxetcd.hookPodMetadata" . | nindent 4 }}
    spec:
      {{- include "oxetcd.etcdctlPod" (list . "enable-auth") | nindent 6 }}
{{- end }}
