{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "oxetcd.metadata" (list . "" .Values.serviceMonitor) }}
spec:
  selector:
    matchLabels:
      {{- include "oxetcd.labels" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ quote .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "oxetcd.metricsJob" . | quote }}}
{{- end }}
