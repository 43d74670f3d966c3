{{- include "larder.check" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "larder.metadata" . | nindent 2 }}
data:
  larder.toml: |
    {{- include "larder.settings" . | trim | nindent 4 }}
  {{- /* The first node founds the cluster once it reaches most of this list. Scaling must not restart the pods. */}}
  join.toml: |
    join = [
    {{- range until (.Values.replicaCount | default 3 | min 3 | int) }}
      "{{ include "larder.name" $ }}-{{ . }}.{{ include "larder.domain" $ }}:16379",
    {{- end }}
    ]
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
