{{- if .Values.dashboard.enabled }}
{{- $dashboard := .Files.Get "files/dashboard.json" }}
{{- if not (fromJson $dashboard).panels }}
{{- fail "files/dashboard.json has no panels; use a checkout with symbolic links, or a packaged chart" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
{{ include "oxetcd.metadata" (list . "-dashboard" .Values.dashboard) }}
data:
  oxetcd.json: {{ toJson $dashboard }}
{{- end }}
