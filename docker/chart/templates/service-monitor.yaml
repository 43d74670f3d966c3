{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "larder.metadata" . | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The job is called larder, as docker/alerts.yml expects.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if .Values.auth.httpToken }}
      authorization:
        credentials: {name: {{ include "larder.secret" . }}, key: http-token}
      {{- end }}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ include "larder.name" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "larder.tlsSecret" . }}, key: ca.crt}
      {{- end }}
{{- end }}
