# Three members, each with a volume of its own, on different nodes where possible.
#
#   kubectl apply --filename deploy/kubernetes/holdfast.yaml
#   kubectl exec holdfast-0 -- /usr/local/bin/holdfast health
#
# Clients inside the cluster use http://holdfast:2379. Replace the image with one from your
# registry. Without TLS, any process that reaches port 2380 can act as a member: docs/operations.md,
# "TLS". Members accept a certificate for *.holdfast-peers from each other. Many clients refuse a
# wildcard before a single label, so list holdfast and each POD.holdfast-peers in the one for clients.
apiVersion: v1
kind: Service
metadata:
  name: holdfast
  labels: {app: holdfast}
spec:
  selector: {app: holdfast}
  ports:
    - {name: client, port: 2379}
---
# Gives each member a DNS name that resolves before the member is ready.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-peers
  labels: {app: holdfast}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: holdfast}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
# Maintenance of nodes stops one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: holdfast}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
  labels: {app: holdfast}
spec:
  serviceName: holdfast-peers
  replicas: 3
  # Members of a new cluster wait for each other.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app: holdfast}
  template:
    metadata:
      labels: {app: holdfast}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: holdfast}
      containers:
        - name: holdfast
          image: holdfast
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: ETCD_NAME, value: $(POD_NAME)}
            - name: ETCD_INITIAL_CLUSTER
              value: "holdfast-0=http://holdfast-0.holdfast-peers:2380,\
                holdfast-1=http://holdfast-1.holdfast-peers:2380,\
                holdfast-2=http://holdfast-2.holdfast-peers:2380"
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(POD_NAME).holdfast-peers:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(POD_NAME).holdfast-peers:2379"}
            # Answers from the start, so a member that loads its data or waits for the others is not restarted.
            - {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            # A subdirectory, because the file system keeps its own files in the root of the volume.
            - {name: ETCD_DATA_DIR, value: /var/lib/holdfast/data}
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            timeoutSeconds: 8
          # Holds back the other probes until the process listens. It also succeeds while the data load.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            # All data are in memory: three times the quota (2 GiB by default).
            limits: {memory: 6Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
