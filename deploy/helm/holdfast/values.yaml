# helm install holdfast deploy/helm/holdfast --set image.repository=REGISTRY/holdfast,auth.enabled=true
#
# Objects are named after the release: NAME below is the release's name if that contains "holdfast", otherwise
# RELEASE-holdfast. Sizes are whole numbers of Mi, Gi or Ti.

image:
  repository: holdfast
  # By default the release of Holdfast that the chart belongs to.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# 1, 3, 5 or 7. It can grow: docs/operate/kubernetes.md. Never lower it. The chart refuses that, but cannot under tools
# that run `helm template`, such as Argo CD.
members: 3

# Only the Pods from this number on get changed settings, so that an upgrade can check the cluster before each restart:
# docs/operate/upgrade.md#under-kubernetes. A restore ignores it.
partition: 0

# The limit for keys, values and their history. Members keep all of it in memory.
quota: 2Gi

# What each member requests. There is no limit, because a throttled member misses heartbeats.
cpu: 500m

memory:
  # By default what a full store needs: the quota, a quarter of it, and 256Mi. Add 100Mi for each 1,000 sessions
  # that a member has after another one has failed.
  request: ""
  # By default three times the quota, and at least twice the request.
  limit: ""

# The volume of each member. Fixed at installation, and kept by `helm uninstall`.
storage:
  # At least twice the quota, and 1280Mi for the log and the reserve.
  size: 10Gi
  # By default the default class. The latency of its disks decides that of writes.
  className: ""

tls:
  # Members encrypt their connections and admit only each other. Fixed at installation.
  peers:
    enabled: true
    # A Secret with tls.crt, tls.key and ca.crt, as cert-manager makes it. The certificate must be valid for
    # *.NAME-peers, as server and as client, and its CA must sign for members only.
    #
    # By default the chart makes the Secret NAME-peers, valid for ten years, and upgrades keep it. To renew it,
    # delete it and upgrade. Tools that run `helm template`, such as Argo CD, cannot read it and would replace it
    # each time: use a Secret of your own with them.
    secretName: ""
  clients:
    # Turns on TLS for clients. A Secret with tls.crt, tls.key and ca.crt. The certificate must be valid for NAME,
    # *.NAME-peers.NAMESPACE.svc and any other name that clients use.
    secretName: ""
    # Clients need a certificate from ca.crt. Backups and commands in the Pods present tls.crt, so it must allow
    # use as a client.
    requireCertificate: false

auth:
  # Required. With true, clients need credentials from the start, and commands in the Pods authenticate as root. With false,
  # every client that reaches a member has full access. There is no default, because true would end the locks of an upgraded
  # cluster.
  enabled: null
  # A Secret with root's `password`, and its bcrypt `hash`. By default the chart makes NAME-root with a random password,
  # and keeps it. With Argo CD, use a Secret of your own.
  secretName: ""

# Only members reach the peer port, if the network plugin enforces policies.
networkPolicy:
  enabled: true
  # Who else reaches the other ports, as the `from` of a NetworkPolicy: [{podSelector: {matchLabels: {app: web}}}].
  # Empty admits everything.
  clientsFrom: []
  metricsFrom: []

# The Service NAME-metrics lists every member. Alerts and a dashboard are in deploy/monitoring.
serviceMonitor:
  # Needs the Prometheus operator.
  enabled: false
  labels: {}

# Saves and verifies a snapshot on a schedule, and once when its volume is made. `helm uninstall` keeps the volume.
backup:
  enabled: true
  schedule: "17 3 * * *"
  keep: 14
  storage:
    # For keep + 1 files, each up to twice the live data. If they do not fit, fewer are kept, and the job warns.
    size: 40Gi
    className: ""
  # A PersistentVolumeClaim of your own, instead of `storage`.
  claimName: ""
  # With authentication: a Secret with the `username` and `password` of a user from `holdfast user add NAME --backups`:
  # docs/operate/kubernetes.md#backups-without-root. Without it, backups authenticate as root if auth.enabled is set.
  userSecretName: ""

# Each Pod that starts waits for you to send a snapshot, and replaces its data by that: docs/operate/backup.md#restore.
restore:
  enabled: false
  # For `holdfast restore`, such as --holdfast-restore-pause=10m or --keep-revisions.
  flags: []
  # Receives the file. It needs sh and tar.
  image: busybox:1.37

# Further settings of the members, by variable: {ETCD_AUTO_COMPACTION_RETENTION: 1h}.
env: {}

# Leaves the ids of user and group to the platform, as OpenShift requires.
anyUser: false
# Further volumes of the members, as in a Pod and in a container.
extraVolumes: []
extraVolumeMounts: []

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
# By default members prefer different nodes.
affinity: {}
