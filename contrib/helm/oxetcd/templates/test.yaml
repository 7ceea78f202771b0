{{- /* `helm uninstall` deletes no hook, so the pod remains only after a failure, for its log. */}}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $annotations := merge $hook .Values.hooks.podAnnotations }}
apiVersion: v1
kind: Pod
{{ include "oxetcd.metadata" (list . "-test" (dict "annotations" $annotations "labels" .Values.hooks.podLabels)) }}
spec:
  serviceAccountName: {{ include "oxetcd.serviceAccount" . }}
  {{- include "oxetcd.etcdctlPod" (list . "test") | nindent 2 }}
        - {name: REPLICAS, value: {{ quote .Values.replicas }}}
        - {name: SERVICE_URL, value: {{ include "oxetcd.serviceURL" . | quote }}}
