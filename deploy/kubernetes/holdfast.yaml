# Three members, each with a volume of its own, on different nodes where possible.
#
#   kubectl apply --filename deploy/kubernetes/holdfast.yaml
#   kubectl exec holdfast-0 -- /usr/local/bin/holdfast status
#
# Clients inside the cluster use http://holdfast:2379. Replace the image with one from your registry. There is no TLS:
# only the NetworkPolicy keeps other Pods from acting as members, and only if your network plugin enforces it.
# There are no logins either, so every Pod has all rights. For both, use the chart.
#
# Written by deploy/kubernetes/generate from the chart in deploy/helm/holdfast.
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast
  labels:
    app: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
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
  labels:
    app: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: holdfast}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
# Lists members that are not ready too, because their metrics say why.
apiVersion: v1
kind: Service
metadata:
  name: holdfast-metrics
  labels:
    app: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: holdfast}
  ports:
    - {name: metrics, port: 2381}
---
# Only members reach the peer port. A rule without `from` admits everything.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast
  labels:
    app: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
spec:
  podSelector:
    matchLabels: {app: holdfast}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app: holdfast}
    - ports: [{port: 2379}]
    - ports: [{port: 2381}]
---
# Maintenance of nodes stops one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
  labels:
    app: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: holdfast}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
  labels:
    app: holdfast
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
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
      labels:
        app: holdfast
        app.kubernetes.io/name: holdfast
        app.kubernetes.io/instance: "holdfast"
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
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
          image: "holdfast:0.10.0"
          imagePullPolicy: IfNotPresent
          # The last line of the log says why the process ended.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            # All data are in memory, up to the quota.
            requests: {cpu: "500m", memory: 2816Mi}
            limits: {memory: 6144Mi}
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
              value: "holdfast-0=http://holdfast-0.holdfast-peers:2380,holdfast-1=http://holdfast-1.holdfast-peers:2380,holdfast-2=http://holdfast-2.holdfast-peers:2380"
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: "http://$(POD_NAME).holdfast-peers:2380"
            # A subdirectory, because the file system keeps its own files in the root of the volume.
            - {name: ETCD_DATA_DIR, value: /var/lib/holdfast/data}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(POD_NAME).holdfast-peers.$(POD_NAMESPACE).svc:2379"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            # Answers from the start, so a member that loads its data or waits for the others is not restarted.
            - {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            - {name: ETCD_QUOTA_BACKEND_BYTES, value: "2147483648"}
          # Holds back the other probes until the process listens. It also succeeds while the data load.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 8
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
