{{- if not .Values.auth.existingSecret -}}
{{- $present := (lookup "v1" "Secret" .Release.Namespace (include "larder.name" .)).data | default dict -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "larder.metadata" . | nindent 2 }}
  annotations:
    # The volumes outlive the release, and so must the password of their data.
    helm.sh/resource-policy: keep
data:
  {{- range list "cluster-secret" "password" "http-token" "sentinel-password" }}
  {{ . }}: {{ get $present . | default (randAlphaNum 48 | b64enc) | quote }}
  {{- end }}
{{- end }}
