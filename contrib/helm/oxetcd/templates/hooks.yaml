{{- if .Values.auth.rootPasswordSecret }}
{{ include "oxetcd.job" (list . "auth" "post-install,post-upgrade" (include "oxetcd.enableAuth" .)) }}
{{- end }}
{{- /* Other upgrades skip this hook, so that they also apply while the cluster is down. */}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "oxetcd.name" .) }}
{{- if and $live (gt (int $live.spec.replicas) (int .Values.replicas)) }}
---
{{ include "oxetcd.job" (list . "scale-down" "pre-upgrade" (include "oxetcd.scaleDown" .)) }}
{{- end }}
