{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "oxetcd.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels:
      {{- include "oxetcd.selector" . | nindent 6 }}
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
      {{- with .Values.networkPolicy.allowFrom }}
      from:
        - podSelector:
            matchLabels:
              {{- include "oxetcd.labels" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels:
              {{- include "oxetcd.selector" . | nindent 14 }}
{{- end }}
