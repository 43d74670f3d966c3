{{/*
`helm upgrade --reuse-values` keeps the defaults of the installed chart, which may lack `backup` and `restore`. So the
templates supply their defaults.
*/}}

{{/* At most 52 characters, the limit for a CronJob. */}}
{{- define "larder.backupName" -}}
{{ include "larder.name" . | trunc 45 | trimSuffix "-" }}-backup
{{- end }}

{{/* The spec of a Job that runs the script `.script` with the variables `.env`. */}}
{{- define "larder.job" -}}
{{- $script := .script -}}
{{- $env := .env -}}
{{- with .root -}}
{{- $name := include "larder.name" . -}}
{{- $backup := .Values.backup | default dict -}}
{{- $env = merge $env (dict "NAME" $name "NAMESPACE" .Release.Namespace "DOMAIN" (include "larder.domain" .)) -}}
{{- if (.Values.restore).file -}}
  {{- $attempt := .Values.restore.attempt | default 1 | int -}}
  {{- $_ := set $env "RESTORED" (printf ".restored.%s.%s.%s.%d" .Release.Namespace $name .Values.restore.file $attempt) -}}
{{- end -}}
activeDeadlineSeconds: {{ $backup.deadlineSeconds | default 3600 | int }}
template:
  metadata:
    {{- /* The Services and the disruption budget must not select these pods. */}}
    {{- $labels := dict "app.kubernetes.io/name" (printf "larder-%s" $script) "app.kubernetes.io/instance" .Release.Name }}
    labels: {{ merge $labels .Values.podLabels | toJson }}
    annotations: {{ $backup.podAnnotations | default dict | toJson }}
  spec:
    restartPolicy: Never
    serviceAccountName: {{ $name }}
    automountServiceAccountToken: false
    enableServiceLinks: false
    securityContext: {{ include "larder.podSecurityContext" . }}
    nodeSelector: {{ toJson .Values.nodeSelector }}
    tolerations: {{ toJson .Values.tolerations }}
    {{- include "larder.pullSecrets" . | nindent 4 }}
    containers:
      - name: {{ $script }}
        {{- include "larder.image" . | nindent 8 }}
        command:
          - sh
          - /etc/larder/{{ $script }}
          {{- if .Values.tls.enabled }}
          - --cacert=/etc/larder-tls/ca.crt
          - --cert=/etc/larder-tls/tls.crt
          - --key=/etc/larder-tls/tls.key
          {{- end }}
        env:
          {{- range $variable, $value := $env }}
          - {name: {{ $variable }}, value: {{ quote $value }}}
          {{- end }}
          {{- include "larder.login" . | nindent 10 }}
        resources: {{ $backup.resources | default dict | toJson }}
        securityContext: {{ toJson .Values.securityContext }}
        volumeMounts:
          - {name: backups, mountPath: /backups}
          - {name: chart, mountPath: /etc/larder, readOnly: true}
          {{- if .Values.tls.enabled }}
          - {name: tls, mountPath: /etc/larder-tls, readOnly: true}
          {{- end }}
    volumes:
      - name: backups
        persistentVolumeClaim: {claimName: {{ $backup.existingClaim | default (include "larder.backupName" .) | quote }}}
      - {name: chart, configMap: {name: {{ $name }}}}
      {{- if .Values.tls.enabled }}
      - {name: tls, secret: {secretName: {{ include "larder.tlsSecret" . }}, defaultMode: 288}}  # 0440
      {{- end }}
{{- end }}
{{- end }}
