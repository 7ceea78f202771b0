{{/* Converts a number, or a size such as 8Gi or 8GB, to bytes. The schema has checked its syntax. */}}
{{- define "oxetcd.bytes" -}}
{{- if kindIs "string" . -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{ mulf $number (get $units (trimPrefix $number . | trimSuffix "B")) | int64 }}
{{- else -}}
{{ int64 . }}
{{- end -}}
{{- end }}

{{- define "oxetcd.volumeBytes" -}}
{{ include "oxetcd.bytes" (.Values.persistence.expandedSize | default .Values.persistence.size) }}
{{- end }}

{{/* A large number from a values file would otherwise be printed with an exponent. */}}
{{- define "oxetcd.retention" -}}
{{ toJson .Values.autoCompactionRetention | trimAll "\"" }}
{{- end }}

{{/* Rejects combinations of values that the schema cannot express. */}}
{{- define "oxetcd.validateValues" -}}
{{- $name := include "oxetcd.name" . }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) }}
{{- fail (printf "%q cannot name a Service; set fullnameOverride to lowercase letters, digits and dashes, beginning with a letter" $name) }}
{{- end }}

{{- with .Values.tls }}
{{- if and (not .enabled) (or .certManager.enabled .serverSecret .peerSecret) }}
{{- fail "TLS secrets and tls.certManager need tls.enabled=true" }}
{{- else if and .certManager.enabled (or .serverSecret .peerSecret) }}
{{- fail "tls.certManager.enabled would ignore tls.serverSecret and tls.peerSecret; choose one source of certificates" }}
{{- else if and .certManager.issuerRef (not .certManager.enabled) }}
{{- fail "tls.certManager.issuerRef needs tls.certManager.enabled=true" }}
{{- else if ne (empty .serverSecret) (empty .peerSecret) }}
{{- fail "set both tls.serverSecret and tls.peerSecret, or neither to generate the certificates" }}
{{- else if and .peerSecret (eq .serverSecret .peerSecret) }}
{{- fail "tls.serverSecret equals tls.peerSecret, so any client could join as a member; issue the peer certificate from a separate CA" }}
{{- else if eq (get .certManager.issuerRef "name") (print $name "-peer-ca") }}
{{- fail "tls.certManager.issuerRef names the peer CA, so any client could join as a member; use a separate CA" }}
{{- else if and $.Values.bitnamiLayout .enabled (not .peerSecret) }}
{{- fail "Bitnami's members would not trust new CAs; set tls.enabled=false, or name their certificates in tls.serverSecret and tls.peerSecret" }}
{{- end }}
{{- end }}

{{- with .Values.service }}
{{- if and .nodePort (eq .type "ClusterIP") }}
{{- fail "service.nodePort needs service.type=NodePort or LoadBalancer" }}
{{- else if and (eq .clusterIP "None") (ne (int .port) 2379) }}
{{- fail "a headless Service cannot map ports; set service.port=2379" }}
{{- end }}
{{- end }}

{{- if not .Values.persistence.enabled }}
{{- if not .Values.backup.url }}
{{- fail "persistence.enabled=false needs backup.url, because the data would be lost with the pods" }}
{{- else if lt (int .Values.replicas) 3 }}
{{- fail "persistence.enabled=false needs at least 3 replicas, because each new pod gets its data from the others" }}
{{- else if not .Values.readinessProbe.enabled }}
{{- fail "persistence.enabled=false needs the readiness probe, because a rolling update would delete each pod before the previous one has the data" }}
{{- else if or (ne .Values.restore.to "latest") .Values.restore.timeline (not (has .Values.restore.url (list "" .Values.backup.url))) }}
{{- fail "persistence.enabled=false restores only the latest state of backup.url, because each loss of all pods would return to the same old state; remove restore.url, restore.to and restore.timeline, and see the README" }}
{{- else if and .Values.backup.recipients (not .Values.restore.identitySecret) }}
{{- fail "persistence.enabled=false needs restore.identitySecret, because the pods could not decrypt their backup" }}
{{- end }}
{{- end }}

{{- $quota := include "oxetcd.bytes" .Values.quotaBytes | int64 }}
{{- $volume := include "oxetcd.volumeBytes" . | int64 }}
{{- if lt $quota 1000000 }}
{{- fail (printf "quotaBytes is only %d bytes; add a unit, as in 8Gi" $quota) }}
{{- else if and .Values.persistence.enabled (ge $quota $volume) }}
{{- fail (printf "quotaBytes (%d) does not fit the volume (%d bytes), so the disk would fill up first; lower it, or raise persistence.size (persistence.expandedSize for resized claims) to twice the quota plus 2 GB" $quota $volume) }}
{{- end }}

{{- if and (eq .Values.autoCompactionMode "revision") (regexMatch "[a-z]" (include "oxetcd.retention" .)) }}
{{- fail "with autoCompactionMode=revision, set autoCompactionRetention to a number of revisions" }}
{{- end }}

{{- /* A backup on an emptyDir or an ephemeral volume would be deleted with its pod. A volume
with only a name is an emptyDir. On a hostPath, each node would hold the part that it wrote as the
leader, and a restore would take an old part for the latest state. A restore only reads, so any
volume will do. */}}
{{- $sharedVolumes := list }}
{{- range .Values.extraVolumes }}
{{- if not (or (hasKey . "emptyDir") (hasKey . "ephemeral") (hasKey . "hostPath") (eq (len .) 1)) }}
{{- $sharedVolumes = append $sharedVolumes .name }}
{{- end }}
{{- end }}

{{- range $url := list .Values.backup.url .Values.restore.url }}
{{- $lacksVolume := hasPrefix "file://" $url }}
{{- $innermost := "" }}
{{- range $.Values.extraVolumeMounts }}
{{- $prefix := print "file://" (clean .mountPath) "/" }}
{{- if and (hasPrefix $prefix (print $url "/")) (hasPrefix $innermost $prefix) }}
{{- $innermost = $prefix }}
{{- $lacksVolume = and (eq $url $.Values.backup.url) (not (has .name $sharedVolumes)) }}
{{- end }}
{{- end }}
{{- if $lacksVolume }}
{{- fail (printf "%s is on no shared volume; mount a ReadWriteMany claim or an nfs volume there, with extraVolumes and extraVolumeMounts. A backup cannot use an emptyDir or a hostPath; if all nodes share the host directory, mount it through a claim" $url) }}
{{- end }}
{{- end }}

{{- /* The last occurrence of a flag wins, so these would bypass the checks or abandon the data. */}}
{{- $reserved := dict
  "quota-backend-bytes" "set quotaBytes instead"
  "auto-compaction-mode" "set autoCompactionMode instead"
  "auto-compaction-retention" "set autoCompactionRetention instead"
  "backup-url" "set backup.url instead"
  "restore-url" "set restore.url instead"
  "restore-to" "set restore.to instead"
  "restore-timeline" "set restore.timeline instead"
  "data-dir" "members would start without their data"
  "config-file" "members would ignore all flags of the chart"
  "force-new-cluster" "every pod would form its own cluster; use `etcdctl cluster recover`" }}
{{- range $flag, $reason := $reserved }}
{{- range $.Values.extraArgs }}
{{- if regexMatch (printf "^--%s(=|$)" $flag) . }}
{{- fail (printf "remove --%s from extraArgs: %s" $flag $reason) }}
{{- end }}
{{- end }}
{{- range $.Values.extraEnv }}
{{- if eq .name (print "ETCD_" (upper $flag | replace "-" "_")) }}
{{- fail (printf "remove %s from extraEnv: %s" .name $reason) }}
{{- end }}
{{- end }}
{{- end }}

{{- range $label, $_ := include "oxetcd.selector" . | fromYaml }}
{{- if hasKey (merge dict $.Values.commonLabels $.Values.podLabels $.Values.hooks.podLabels) $label }}
{{- fail (printf "remove the label %s from the values, because the chart selects members by it" $label) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Rejects an upgrade that Kubernetes would refuse only after the prepare job has removed members and
Helm has changed the Services. It checks nothing under `helm template`.
*/}}
{{- define "oxetcd.validateUpgrade" -}}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "oxetcd.name" .)).spec }}
{{- $persistence := $.Values.persistence }}
{{- $fields := list
  (list "headless Service" .serviceName (include "oxetcd.peerService" $) "bitnamiLayout")
  (list "pod selector" (toJson .selector.matchLabels) (include "oxetcd.selector" $ | fromYaml | toJson) "nameOverride")
  (list "persistence" (empty .volumeClaimTemplates | not | toString) (toString $persistence.enabled) "persistence.enabled") }}
{{- with .volumeClaimTemplates }}
{{- $claim := (first .).spec }}
{{- $fields = concat $fields (list
  (list "volume size" (include "oxetcd.bytes" $claim.resources.requests.storage) (include "oxetcd.bytes" $persistence.size) "persistence.size")
  (list "storage class" (get $claim "storageClassName") $persistence.storageClass "persistence.storageClass")) }}
{{- end }}
{{- range $fields }}
{{- if ne (index . 1) (index . 2) }}
{{- fail (printf "the %s cannot change from '%s' to '%s'; set %s to match" (first .) (index . 1) (index . 2) (last .)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
