# Three nodes on Kubernetes 1.27 or later. See docs/operating/kubernetes.md.
#
#   kubectl create secret generic larder --from-literal=cluster-secret="$(openssl rand -hex 32)" \
#     --from-literal=password="$(openssl rand -hex 32)"
#   kubectl apply -f docker/statefulset.yaml
#
# Clients use larder:6379 with that password, and cluster-aware ones larder:7379. All pods have the same flags: the
# first node of the --join list founds the cluster, and a restarted node finds the others even at new addresses.
#
#   kubectl scale statefulset larder --replicas=5     # when scaling down, pods drain before they stop
apiVersion: v1
kind: Service
metadata:
  name: larder
  labels: {app: larder}
spec:
  selector: {app: larder}
  ports:
    - {name: client, port: 6379, targetPort: client}
    - {name: cluster, port: 7379, targetPort: cluster}
---
# DNS names for the pods. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: larder-nodes
  labels: {app: larder}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: larder}
  ports:
    - {name: client, port: 6379}
    - {name: cluster, port: 7379}
    - {name: replica, port: 9379}
    - {name: peer, port: 16379}
    - {name: http, port: 8379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: larder
  labels: {app: larder}
spec:
  serviceName: larder-nodes
  replicas: 3
  # After a full shutdown, two nodes must run before either is ready. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: larder}
  template:
    metadata:
      labels: {app: larder}
    spec:
      serviceAccountName: larder
      # Allows for a drain, or for --shutdown-delay, --shutdown-grace and a checkpoint. Pods exit when they are done.
      terminationGracePeriodSeconds: 3600
      securityContext:
        runAsNonRoot: true
        # Delete this line on OpenShift, which assigns the user and the group.
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # No machine gets a second pod until each has one, so that a lost machine does not take two nodes of three. Use
      # ScheduleAnyway if a pod cannot be scheduled because its volume is tied to a zone with few machines.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: larder}}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: larder}}
      initContainers:
        # A drained node has left the cluster, so its pod must restart as a new node. The marker is deleted last.
        - name: begin-anew
          image: larder
          command: [sh, -ec]
          args:
            - |
              [ -e /data/drained ] || exit 0
              find /data -mindepth 1 -maxdepth 1 ! -name drained ! -name lost+found -exec rm -r {} +
              rm /data/drained
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: data, mountPath: /data}]
      containers:
        - name: larder
          image: larder
          args:
            - serve
            - --bind=0.0.0.0 -::
            - --data-dir=/data
            - --join=larder-0.larder-nodes:16379
            - --join=larder-1.larder-nodes:16379
            - --join=larder-2.larder-nodes:16379
            - --advertise-client=$(POD).larder-nodes.$(NAMESPACE).svc:6379
            - --advertise-cluster=$(POD).larder-nodes.$(NAMESPACE).svc:7379
            - --advertise-peer=$(POD).larder-nodes.$(NAMESPACE).svc:16379
            - --zone=$(ZONE)
            - --requirepass-file=/etc/larder-secrets/password
            # The memory limit below must be at least 1.25 times this, plus 128Mi.
            - --maxmemory=512mb
            - --maxmemory-protect=@queues
            # Gives Kubernetes time to route new connections elsewhere.
            - --shutdown-delay=5
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Kubernetes 1.35 and later copy this label to the pod. Without it, replica placement ignores zones.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: LARDER_CLUSTER_SECRET
              valueFrom: {secretKeyRef: {name: larder, key: cluster-secret}}
            # For `larder status` and the other commands in this container.
            - name: LARDER_PASSWORD
              valueFrom: {secretKeyRef: {name: larder, key: password}}
          ports:
            - {name: client, containerPort: 6379}
            - {name: cluster, containerPort: 7379}
            - {name: replica, containerPort: 9379}
            - {name: peer, containerPort: 16379}
            - {name: http, containerPort: 8379}
          resources:
            requests: {cpu: 500m, memory: 768Mi}
            limits: {memory: 768Mi}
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
                # Drains the node if the StatefulSet is scaled down past this pod. At scale 0, nodes keep their data.
                # If the API request or the drain fails, the pod shuts down normally and its volume keeps the data.
                command:
                  - sh
                  - -c
                  - |
                    account=/var/run/secrets/kubernetes.io/serviceaccount
                    scale=$(printf 'authorization: Bearer %s\n' "$(cat $account/token)" |
                      curl --silent --show-error --fail --max-time 5 --retry 2 --cacert $account/ca.crt --header @- \
                      "https://kubernetes.default.svc/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/larder/scale")
                    wanted=$(echo "$scale" | tr -d ' \n' | sed -n 's/.*"spec":{"replicas":\([0-9]*\)}.*/\1/p')
                    if [ "${wanted:-0}" -gt 0 ] && [ "${POD##*-}" -ge "$wanted" ]; then
                      timeout 3500 larder drain "$POD.larder-nodes.$NAMESPACE.svc:6379"
                    fi
                    if curl --silent http://127.0.0.1:8379/readyz | grep -q 'was drained'; then touch /data/drained; fi
          securityContext: *confined
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: password, mountPath: /etc/larder-secrets, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: password, secret: {secretName: larder, items: [{key: password, path: password}]}}
        # For `larder import --follow` and REPLICAOF.
        - {name: tmp, emptyDir: {}}
  # Holds the node's identity, the cluster's metadata and checkpoints: twice --maxmemory, or four times with
  # --appendonly=yes. Without a volume a pod returns as a new node, which is safe for only one pod at a time.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
---
# Voluntary evictions take one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: larder
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: larder}
---
# The preStop hook reads the StatefulSet's scale.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: larder
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: larder
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [larder]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: larder
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: larder}
subjects: [{kind: ServiceAccount, name: larder}]
