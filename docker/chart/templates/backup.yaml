{{- if (.Values.backup).enabled -}}
{{- $backup := .Values.backup -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "larder.backupName" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "larder.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "0 3 * * *" | quote }}
  timeZone: {{ $backup.timeZone | default "Etc/UTC" | quote }}
  suspend: {{ eq (int .Values.replicaCount) 0 }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      {{- $env := dict "KEEP" ($backup.keep | default 7 | int) }}
      {{- include "larder.job" (dict "root" . "script" "backup" "env" $env) | nindent 6 }}
{{- if not $backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "larder.backupName" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "larder.labels" . | nindent 4 }}
  # The backups outlive the release.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources: {requests: {storage: {{ $backup.size | default "8Gi" }}}}
{{- end }}
{{- end }}
