{{- if (.Values.restore).file -}}
{{- $env := dict "FILE" .Values.restore.file "MODE" (.Values.restore.mode | default "empty") -}}
{{- if .Values.restore.allowEviction }}{{ $_ := set $env "ALLOW_EVICTION" "true" }}{{ end -}}
{{- $spec := include "larder.job" (dict "root" . "script" "restore" "env" $env) -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job's template cannot change, so another template needs another name. */}}
  name: {{ include "larder.name" . | trunc 45 | trimSuffix "-" }}-restore-{{ sha256sum $spec | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "larder.labels" . | nindent 4 }}
spec:
  # A failure may leave a part of the keys, about which an operator must decide.
  backoffLimit: 0
  {{- $spec | nindent 2 }}
{{- end }}
