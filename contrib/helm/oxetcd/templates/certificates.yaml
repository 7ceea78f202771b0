{{- if .Values.tls.certManager.enabled }}
{{- $name := include "oxetcd.name" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "oxetcd.metadata" (list . "-self-signed") }}
spec:
  selfSigned: {}
{{- /* Peers always get a CA of their own, so that no client certificate opens the peer port. */}}
{{- range $side, $issuer := dict "peer" dict "server" .Values.tls.certManager.issuerRef }}
{{- if not $issuer }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "oxetcd.metadata" (list $ (printf "-%s-ca" $side)) }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ $side }}-ca
  secretName: {{ $name }}-{{ $side }}-ca
  duration: 87600h
  # Keep the key at a renewal, so that the issued certificates remain valid.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "oxetcd.metadata" (list $ (printf "-%s-ca" $side)) }}
spec:
  ca: {secretName: {{ $name }}-{{ $side }}-ca}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "oxetcd.metadata" (list $ (printf "-%s" $side)) }}
spec:
  secretName: {{ $name }}-{{ $side }}
  subject:
    organizations: [{{ $name }}]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  {{- include "oxetcd.certificateNames" (list $ $side) | nindent 2 }}
  issuerRef: {{ $issuer | default (dict "name" (printf "%s-%s-ca" $name $side)) | toJson }}
{{- end }}
{{- end }}
