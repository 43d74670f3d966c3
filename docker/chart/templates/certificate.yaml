{{- if .Values.tls.issuerRef -}}
{{- $name := include "larder.name" . -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "larder.metadata" . | nindent 2 }}
spec:
  secretName: {{ $name }}-tls
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256}
  # Nodes are clients of each other.
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - {{ $name }}
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.tls.clusterDomain }}
    - "*.{{ include "larder.domain" . }}"
{{- end }}
