{{/* At most 52 characters, because Kubernetes appends a hash to a StatefulSet's name in a label. */}}
{{- define "larder.name" -}}
{{- $name := ternary .Release.Name (printf "%s-larder" .Release.Name) (contains "larder" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "larder.domain" -}}
{{ include "larder.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "larder.secret" -}}
{{ .Values.auth.existingSecret | default (include "larder.name" .) }}
{{- end }}

{{- define "larder.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "larder.name" .)) }}
{{- end }}

{{- define "larder.selector" -}}
app.kubernetes.io/name: larder
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "larder.labels" -}}
{{ include "larder.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The metadata of an object that has the release's name. */}}
{{- define "larder.metadata" -}}
name: {{ include "larder.name" . }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "larder.labels" . | nindent 2 }}
{{- end }}

{{- define "larder.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "larder.pullSecrets" -}}
{{- with .Values.image.pullSecrets -}}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* OpenShift assigns ids from a range of the namespace, and rejects those of the image. */}}
{{- define "larder.podSecurityContext" -}}
{{- $context := deepCopy (.Values.podSecurityContext | default dict) -}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
  {{- range $field := list "runAsUser" "runAsGroup" "fsGroup" -}}
    {{- if eq (toString (get $context $field)) "999" -}}{{- $_ := unset $context $field -}}{{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $context -}}
{{- end }}

{{/* The variables with which the commands of `larder` log in. */}}
{{- define "larder.login" -}}
{{- if .Values.auth.operatorSecret -}}
- name: LARDER_USER
  valueFrom: {secretKeyRef: {name: {{ .Values.auth.operatorSecret }}, key: username}}
- name: LARDER_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ .Values.auth.operatorSecret }}, key: password}}
{{- else if .Values.auth.enabled -}}
- name: LARDER_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ include "larder.secret" . }}, key: password}}
{{- end }}
{{- end }}

{{/* Not empty if the nodes have a replica port. Unless the values say, an existing release keeps what it has. */}}
{{- define "larder.hasReplicaPort" -}}
{{- if kindIs "bool" .Values.replicaPort -}}
  {{- ternary "yes" "" .Values.replicaPort -}}
{{- else -}}
  {{- $present := (lookup "v1" "ConfigMap" .Release.Namespace (include "larder.name" .)).data | default dict -}}
  {{- if or (empty $present) (contains "replica-port = 7380" (get $present "larder.toml")) -}}yes{{- end -}}
{{- end -}}
{{- end }}

{{/* The ports for clients, by name. */}}
{{- define "larder.clientPorts" -}}
client: 6379
cluster: 7379
{{- if include "larder.hasReplicaPort" . }}
replica: 7380
{{- end }}
{{- if .Values.sentinel.enabled }}
sentinel: 26379
{{- end }}
{{- end }}

{{/* Stops at values that contradict each other. */}}
{{- define "larder.check" -}}
{{- $tls := .Values.tls -}}
{{- if and $tls.enabled (eq (empty $tls.existingSecret) (empty $tls.issuerRef)) -}}
  {{- fail "tls.enabled needs either tls.existingSecret or tls.issuerRef" -}}
{{- end -}}
{{- if and (not $tls.enabled) (or $tls.existingSecret $tls.issuerRef) -}}
  {{- fail "tls.existingSecret and tls.issuerRef need tls.enabled" -}}
{{- end -}}
{{- if and .Values.persistence.appendonly (not .Values.persistence.enabled) -}}
  {{- fail "persistence.appendonly needs persistence.enabled" -}}
{{- end -}}
{{- if and .Values.sentinel.password (not .Values.sentinel.enabled) -}}
  {{- fail "sentinel.password needs sentinel.enabled" -}}
{{- end -}}
{{- if and (hasSuffix "%" (toString .Values.maxmemory)) (not (dig "limits" "memory" "" (.Values.resources | default dict))) -}}
  {{- fail "maxmemory as a share needs resources.limits.memory" -}}
{{- end -}}
{{- if and .Values.auth.usersSecret (or (hasKey .Values.config "aclfile") (hasKey .Values.config "user")) -}}
  {{- fail "auth.usersSecret replaces config.aclfile and config.user" -}}
{{- end -}}
{{- if and (.Values.restore).file (not (or (.Values.backup).enabled (.Values.backup).existingClaim)) -}}
  {{- fail "restore.file needs backup.enabled or backup.existingClaim" -}}
{{- end -}}
{{- $owners := dict
  "auth" "requirepass requirepass-file http-token cluster-secret-file secrets-dir protected-mode"
  "maxmemory" "maxmemory"
  "persistence" "appendonly data-dir dir"
  "replicaCount" "join"
  "replicaPort" "replica-port advertise-replica"
  "sentinel" "sentinel-port sentinel-password advertise-sentinel"
  "service" "bind port cluster-port peer-port http-port tls-port advertise-client advertise-cluster advertise-peer"
  "tls" "tls-cert-file tls-key-file tls-ca-cert-file tls-required tls-auth-clients tls-cluster"
  "zones" "zone availability-zone"
-}}
{{- range $value, $settings := $owners -}}
  {{- range splitList " " $settings -}}
    {{- if hasKey $.Values.config . -}}
      {{- fail (printf "config.%s is set by the chart: see the value %s" . $value) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The settings that all nodes share, as TOML. A change restarts the pods. */}}
{{- define "larder.settings" -}}
{{- $settings := dict "bind" (list "0.0.0.0" "-::") "data-dir" "/data" "maxmemory" .Values.maxmemory -}}
{{- $_ := set $settings "appendonly" .Values.persistence.appendonly -}}
{{- $_ = set $settings "protected-mode" .Values.auth.enabled -}}
{{- if and (not .Values.persistence.enabled) (not (hasKey .Values.config "save")) -}}
  {{- $_ = set $settings "save" "" -}}
{{- end -}}
{{- $_ = set $settings "replica-port" (ternary 0 7380 (empty (include "larder.hasReplicaPort" .))) -}}
{{- if .Values.sentinel.enabled -}}
  {{- $_ = set $settings "sentinel-port" 26379 -}}
{{- end -}}
{{- with .Values.tls -}}
  {{- if .enabled -}}
    {{- $_ = set $settings "tls-cert-file" "/etc/larder-tls/tls.crt" -}}
    {{- $_ = set $settings "tls-key-file" "/etc/larder-tls/tls.key" -}}
    {{- $_ = set $settings "tls-ca-cert-file" "/etc/larder-tls/ca.crt" -}}
    {{- $_ = set $settings "tls-required" .required -}}
    {{- $_ = set $settings "tls-auth-clients" .authClients -}}
    {{- $_ = set $settings "tls-cluster" .cluster -}}
  {{- end -}}
{{- end -}}
{{- $defaults := dict "initial-maxmemory-protect" "@queues" "credentials-grace" 60 -}}
{{- /* Users in `config` only seed a cluster, which may have got more users by commands since. */ -}}
{{- if not (or (hasKey .Values.config "aclfile") (hasKey .Values.config "user")) -}}
  {{- $_ = set $defaults "credentials-owner" "files" -}}
{{- end -}}
{{- range $name, $value := $defaults -}}
  {{- if not (hasKey $.Values.config $name) -}}
    {{- $_ = set $settings $name $value -}}
  {{- end -}}
{{- end -}}
{{- range $source := list $settings .Values.config -}}
{{- range $name, $value := $source }}
{{ $name }} = {{ kindIs "bool" $value | ternary (empty $value | ternary "no" "yes") $value | toRawJson }}
{{- end -}}
{{- end -}}
{{- end }}
