{{- include "larder.check" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "larder.metadata" . | nindent 2 }}
data:
  larder.toml: |
    {{- include "larder.settings" . | trim | nindent 4 }}
  {{- /* Not among the settings, because scaling must not restart the pods. */}}
  replicas: {{ .Values.replicaCount | default 3 | int | quote }}
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
