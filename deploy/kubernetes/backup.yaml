# Saves the state of the cluster of holdfast.yaml every night, checks the file, and keeps the newest 14.
#
#   kubectl apply --filename deploy/kubernetes/backup.yaml
#   kubectl create job --from=cronjob/holdfast-backup backup-now
#
# With authentication, add ETCDCTL_USER and ETCDCTL_PASSWORD, from a Secret, of a user that
# `holdfast user add backup --backups` has made.
#
# Written by deploy/kubernetes/generate from the chart in deploy/helm/holdfast.
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: holdfast-backup
  labels: {app: holdfast-backup}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 40Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: holdfast-backup
  labels: {app: holdfast-backup}
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 6
      # A Pod that is never scheduled must not hold back all later backups.
      activeDeadlineSeconds: 7200
      template:
        metadata:
          labels: {app: holdfast-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: holdfast-backup
              image: "holdfast:0.10.0"
              imagePullPolicy: IfNotPresent
              # The last line of the log says why the process ended.
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              command: [/usr/local/bin/holdfast, snapshot, save, --keep, "14", /backup]
              env:
                - {name: ETCDCTL_ENDPOINTS, value: "http://holdfast:2379"}
                # A restore discards the history.
                - {name: HOLDFAST_SNAPSHOT_NO_HISTORY, value: "true"}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 512Mi}
              volumeMounts:
                - {name: backup, mountPath: /backup}
          volumes:
            - name: backup
              persistentVolumeClaim: {claimName: "holdfast-backup"}
