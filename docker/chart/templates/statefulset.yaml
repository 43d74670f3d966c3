{{- $name := include "larder.name" . -}}
{{- $secret := include "larder.secret" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "larder.metadata" . | nindent 2 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicaCount }}
  # After a full shutdown, two nodes must run before either is ready. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "larder.selector" . | fromYaml) .Values.podLabels | toJson }}
      annotations:
        checksum/settings: {{ include "larder.settings" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      securityContext: {{ include "larder.podSecurityContext" . }}
      {{- range $field := list "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with get $.Values $field }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- include "larder.pullSecrets" . | nindent 6 }}
      # No machine gets a second pod until each has one, so that a lost machine does not take two nodes of three.
      topologySpreadConstraints:
        {{- $spread := dict "kubernetes.io/hostname" .Values.spread.machines .Values.zones.label .Values.spread.zones }}
        {{- range $label, $strictness := $spread }}
        - topologyKey: {{ $label }}
          maxSkew: 1
          whenUnsatisfiable: {{ $strictness }}
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "larder.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: larder
          {{- include "larder.image" . | nindent 10 }}
          command: [sh, /etc/larder/start]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: {{ include "larder.domain" . }}
            # Leaves time for a clean shutdown after a drain or a wait that does not finish.
            - name: DRAIN_SECONDS
              value: {{ sub .Values.terminationGracePeriodSeconds 100 | quote }}
            {{- if eq .Values.zones.source "pod" }}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ .Values.zones.label }}']"}}
            {{- else if eq .Values.zones.source "node" }}
            - name: ZONE_LABEL
              value: {{ .Values.zones.label }}
            - name: MACHINE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            {{- if .Values.auth.enabled }}
            # Tells the start script that the Secret has a password. The node reads that from its file.
            - {name: REQUIREPASS, value: from-file}
            {{- end }}
            # For `larder drain`, `larder status` and the other commands in this container.
            {{- include "larder.login" . | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $port, $number := include "larder.clientPorts" . | fromYaml }}
            - {name: {{ $port }}, containerPort: {{ $number }}}
            {{- end }}
            - {name: peer, containerPort: 16379}
            - {name: http, containerPort: 8379}
          resources: {{ toJson .Values.resources }}
          # /healthz answers while the process is alive, even while it loads data or waits for other nodes.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              exec:
                command: [sh, /etc/larder/pre-stop]
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: chart, mountPath: /etc/larder, readOnly: true}
            - {name: larder-secrets, mountPath: /etc/larder-secrets, readOnly: true}
            - {name: run, mountPath: /run/larder}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/larder-tls, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: chart, configMap: {name: {{ $name }}}}
        # The kubelet keeps these files up to date, and the node follows them.
        - name: larder-secrets
          projected:
            sources:
              - secret:
                  name: {{ $secret }}
                  items:
                    {{- $auth := .Values.auth }}
                    {{- $keys := dict "cluster-secret" true "password" $auth.enabled "http-token" $auth.httpToken }}
                    {{- range $key, $isUsed := set $keys "sentinel-password" .Values.sentinel.password }}
                    {{- if $isUsed }}
                    - {key: {{ $key }}, path: {{ $key }}}
                    {{- end }}
                    {{- end }}
              {{- with .Values.auth.usersSecret }}
              - secret: {name: {{ quote . }}, items: [{key: users.acl, path: users.acl}]}
              {{- end }}
        # For the configuration file, which may have passwords and must not reach a disk.
        - {name: run, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
        # For `larder import --follow` and REPLICAOF.
        - {name: tmp, emptyDir: {}}
        {{- if .Values.tls.enabled }}
        - {name: tls, secret: {secretName: {{ include "larder.tlsSecret" . }}, defaultMode: 288}}  # 0440
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - {name: data, emptyDir: {}}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  # The claims outlive their pods: a node whose drain has failed still has data.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.persistence.size }}}}
  {{- end }}
