{{- if .Values.prometheusRule.enabled }}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "prometheusRule.enabled needs serviceMonitor.enabled=true, because the rules select its job label" }}
{{- end }}
{{- $job := include "oxetcd.metricsJob" . }}
{{- $up := printf "up{job=%q}" $job }}
{{- $source := .Files.Get "files/alerts.yml" | fromYaml }}

{{- /* Restrict each rule to this release, so that it does not fire for other clusters. */}}
{{- $rules := list }}
{{- range required "files/alerts.yml has no rules; use a checkout with symbolic links, or a packaged chart" $source.groups }}
{{- range .rules }}
{{- $rules = append $rules (set . "expr" (printf "(%s) and on (job) %s" (trim .expr) $up)) }}
{{- end }}
{{- end }}

{{- /* A pending pod has no address, so Prometheus has no target that could be down. */}}
{{- $rules = append $rules (dict
  "alert" "EtcdPodMissing"
  "expr" (printf "(count(%s) or vector(0)) < %d" $up (int .Values.replicas))
  "for" "5m"
  "labels" (dict "severity" "critical" "job" $job)
  "annotations" (dict "summary" (print $job ": only {{ $value }} pods are scraped. Check for pending pods."))) }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "oxetcd.metadata" (list . "" .Values.prometheusRule) }}
spec:
  groups:
    - name: {{ quote $job }}
      rules:
        {{- $unknown := .Values.prometheusRule.disabledAlerts }}
        {{- range $rules }}
        {{- $unknown = without $unknown .alert }}
        {{- if not (has .alert $.Values.prometheusRule.disabledAlerts) }}
        - {{ merge . (dict "labels" (dict "namespace" $.Release.Namespace)) | toRawJson }}
        {{- end }}
        {{- end }}
{{- if $unknown }}
{{- fail (printf "prometheusRule.disabledAlerts has the unknown alerts %v; see files/alerts.yml for the names" $unknown) }}
{{- end }}
{{- end }}
