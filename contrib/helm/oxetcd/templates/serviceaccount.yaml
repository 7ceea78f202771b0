apiVersion: v1
kind: ServiceAccount
{{ include "oxetcd.metadata" (list . "") }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
