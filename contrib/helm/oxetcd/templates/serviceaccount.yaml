{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
{{ include "oxetcd.metadata" (list . "" .Values.serviceAccount) }}
{{- end }}
