apiVersion: v1
kind: Service
{{ include "oxetcd.metadata" (list . "" .Values.service) }}
spec:
  {{- range $field, $value := omit .Values.service "port" "nodePort" "labels" "annotations" }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "oxetcd.selector" . | nindent 4 }}
  ports:
    - name: client
      port: {{ .Values.service.port }}
      targetPort: client
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
---
apiVersion: v1
kind: Service
{{ include "oxetcd.metadata" (list . "" (dict "name" (include "oxetcd.peerService" .))) }}
spec:
  clusterIP: None
  # Members must find one another before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "oxetcd.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
