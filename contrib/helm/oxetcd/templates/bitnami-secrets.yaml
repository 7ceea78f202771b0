{{- /*
Keeps Bitnami's secrets in the release while some pods have not moved, because Helm 3 cannot roll back
to a resource that exists outside of the release. Later revisions omit them, so that a rollback among
those cannot restore an old password. The annotation keeps Helm from deleting them then.
*/}}
{{- if and .Values.bitnamiLayout (dig "rollingUpdate" "partition" 0 .Values.updateStrategy) }}
{{- range $suffix := list "" "-jwt-token" }}
{{- $secret := lookup "v1" "Secret" $.Release.Namespace (print (include "oxetcd.name" $) $suffix) }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret) $.Release.Name }}
---
apiVersion: v1
kind: Secret
{{ include "oxetcd.metadata" (list $ $suffix (dict "annotations" (dict "helm.sh/resource-policy" "keep"))) }}
type: {{ $secret.type }}
data: {{ toJson $secret.data }}
{{- end }}
{{- end }}
{{- end }}
