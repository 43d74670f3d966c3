{{- if (.Values.mirror).url -}}
{{- $mirror := .Values.mirror -}}
{{- $name := include "larder.name" . -}}
{{- if eq (hasPrefix "rediss:" $mirror.url) (empty $mirror.tlsSecret) -}}
  {{- fail "mirror.tlsSecret and a mirror.url with rediss:// need each other" -}}
{{- end -}}
{{- $env := dict "NAME" $name "NAMESPACE" .Release.Namespace "URL" $mirror.url -}}
{{- $_ := set $env "VERIFY_HOSTNAMES" (ne (toString $mirror.verifyHostnames) "false") -}}
{{- range $value, $variable := dict "replaceUntil" "REPLACE_UNTIL" "acceptLossUntil" "ACCEPT_LOSS_UNTIL" -}}
  {{- with get $mirror $value -}}
    {{- $deadline := mustToDate "2006-01-02T15:04:05Z07:00" . | unixEpoch -}}
    {{- if gt (sub $deadline (now | unixEpoch)) 3600 -}}
      {{- fail (printf "mirror.%s must be at most an hour from now" $value) -}}
    {{- end -}}
    {{- $_ = set $env $variable $deadline -}}
  {{- end -}}
{{- end -}}
{{- /* The Services and the disruption budget must not select this pod. */ -}}
{{- $selector := dict "app.kubernetes.io/name" "larder-mirror" "app.kubernetes.io/instance" .Release.Name -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-mirror
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "larder.labels" . | nindent 4 }}
spec:
  # A target admits one mirror at a time.
  replicas: {{ min 1 (int .Values.replicaCount) }}
  strategy: {type: Recreate}
  selector: {matchLabels: {{ toJson $selector }}}
  template:
    metadata:
      labels: {{ merge dict $selector .Values.podLabels | toJson }}
      annotations: {{ $mirror.podAnnotations | default dict | toJson }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{ include "larder.podSecurityContext" . }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- include "larder.pullSecrets" . | nindent 6 }}
      containers:
        - name: mirror
          {{- include "larder.image" . | nindent 10 }}
          command:
            - sh
            - /etc/larder/mirror
            {{- range $value, $flag := dict "name" "name" "prefix" "prefix" "database" "database" "masterName" "master-name" }}
            {{- $given := get $mirror $value }}
            {{- if and (not (kindIs "invalid" $given)) (toString $given) }}
            {{- /* Kubernetes would expand $(VARIABLE). */}}
            - {{ printf "--%s=%v" $flag $given | replace "$" "$$" | quote }}
            {{- end }}
            {{- end }}
          env:
            {{- range $variable, $value := $env }}
            - {name: {{ $variable }}, value: {{ quote $value }}}
            {{- end }}
            {{- with $mirror.passwordSecret }}
            - name: LARDER_URL_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
            {{- end }}
            {{- include "larder.login" . | nindent 12 }}
          resources: {{ $mirror.resources | default dict | toJson }}
          securityContext: {{ toJson .Values.securityContext }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: run, mountPath: /run/larder}
            - {name: chart, mountPath: /etc/larder, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/larder-tls, readOnly: true}
            {{- end }}
            {{- if $mirror.tlsSecret }}
            - {name: target-tls, mountPath: /etc/larder-target-tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: run, emptyDir: {}}
        - {name: chart, configMap: {name: {{ $name }}}}
        {{- if .Values.tls.enabled }}
        - {name: tls, secret: {secretName: {{ include "larder.tlsSecret" . }}, defaultMode: 288}}  # 0440
        {{- end }}
        {{- with $mirror.tlsSecret }}
        - {name: target-tls, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
{{- with $mirror.egress }}
---
# The mirror accepts no connections, and reaches only DNS, the nodes and its target.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-mirror
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "larder.labels" $ | nindent 4 }}
spec:
  podSelector: {matchLabels: {{ toJson $selector }}}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to: [{podSelector: {matchLabels: {{ include "larder.selector" $ | fromYaml | toJson }}}}]
      ports: [{port: 6379}, {port: 7379}]
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}
