{{- /* The pod remains after the test, so that `helm test --logs` can read it. */}}
{{- $annotations := merge (dict "helm.sh/hook" "test") .Values.hooks.podAnnotations }}
apiVersion: v1
kind: Pod
{{ include "oxetcd.metadata" (list . "-test" (dict "annotations" $annotations "labels" .Values.hooks.podLabels)) }}
spec:
  serviceAccountName: {{ include "oxetcd.serviceAccount" . }}
  {{- include "oxetcd.etcdctlPod" (list . "test") | nindent 2 }}
        - {name: REPLICAS, value: {{ quote .Values.replicas }}}
        - {name: SERVICE_URL, value: {{ include "oxetcd.serviceURL" . | quote }}}
