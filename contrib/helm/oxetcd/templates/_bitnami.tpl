{{/* Rejects an unsafe upgrade from Bitnami's chart. It checks nothing under `helm template`. */}}
{{- define "oxetcd.validateBitnami" -}}
{{- $name := include "oxetcd.name" . }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $container := first .spec.template.spec.containers }}
{{- $env := dict }}
{{- range $container.env }}
{{- $_ := set $env .name .value }}
{{- end }}

{{- $release := dig "annotations" "meta.helm.sh/release-name" "" .metadata }}
{{- if and (eq $release $.Release.Name) (hasKey $env "ETCD_ON_K8S") }}
{{- if or (not $.Values.bitnamiLayout) (ne .metadata.name $name) }}
{{- fail (printf "this release runs Bitnami's chart; to keep its data, use values-bitnami.yaml and set fullnameOverride=%s" .metadata.name) }}
{{- end }}

{{- if contains "prestop.sh" (toJson $container.lifecycle) }}
{{- fail "Bitnami's preStop hook removes each member that stops; first upgrade Bitnami's chart with removeMemberOnContainerTermination=false" }}
{{- end }}

{{- /* Pods of an earlier revision may still have that hook. */}}
{{- $replicas := int .spec.replicas }}
{{- if or (ne (int .status.updatedReplicas) $replicas) (ne (int .status.readyReplicas) $replicas) }}
{{- fail (printf "not all pods are updated and ready; wait for `kubectl rollout status statefulset/%s`" $name) }}
{{- end }}
{{- if ne $replicas (int $.Values.replicas) }}
{{- fail (printf "the cluster cannot scale during the move; set replicas=%d" $replicas) }}
{{- end }}

{{- $host := printf "%s://$(MY_POD_NAME).%s" (include "oxetcd.scheme" $) (include "oxetcd.domain" $) }}
{{- range $variable, $port := dict "ETCD_ADVERTISE_CLIENT_URLS" 2379 "ETCD_INITIAL_ADVERTISE_PEER_URLS" 2380 }}
{{- if not (hasPrefix (print $host ":" $port) (get $env $variable)) }}
{{- fail (printf "the URL %s would change to %s:%d; set tls.enabled and clusterDomain to match" (get $env $variable) $host $port) }}
{{- end }}
{{- end }}

{{- $needsCertificate := or (eq (get $env "ETCD_CLIENT_CERT_AUTH") "true") (hasKey $env "ETCD_TRUSTED_CA_FILE") }}
{{- if and $.Values.tls.enabled (ne $needsCertificate $.Values.tls.clientCertAuth) }}
{{- fail (printf "the need for client certificates would change; set tls.clientCertAuth=%t" $needsCertificate) }}
{{- end }}

{{- $mode := get $env "ETCD_AUTO_COMPACTION_MODE" | default "periodic" }}
{{- $retention := get $env "ETCD_AUTO_COMPACTION_RETENTION" | default "0" }}
{{- if or (ne $mode $.Values.autoCompactionMode) (ne $retention (include "oxetcd.retention" $)) }}
{{- fail (printf "the retained history would change; use --set-string autoCompactionMode=%s,autoCompactionRetention=%s" $mode $retention) }}
{{- end }}

{{- $quota := get $env "ETCD_QUOTA_BACKEND_BYTES" | int64 }}
{{- if gt $quota (include "oxetcd.bytes" $.Values.quotaBytes | int64) }}
{{- fail (printf "a lower quota could stop all writes; set quotaBytes=%d" $quota) }}
{{- end }}

{{- range list $name (print $name "-jwt-token") }}
{{- $annotations := dig "metadata" "annotations" dict (lookup "v1" "Secret" $.Release.Namespace .) }}
{{- if and (eq (get $annotations "meta.helm.sh/release-name") $release) (ne (get $annotations "helm.sh/resource-policy") "keep") }}
{{- fail (printf "Helm would delete the credentials in the secret %s; run `kubectl annotate secret %s helm.sh/resource-policy=keep`" . .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
