# A job that runs once a night, although Kubernetes can start two Pods for one Job. The Job's name contains its planned
# time, so it is the same id in all of them.
#
# Copy /usr/local/bin/holdfast from our image into yours, and add the cluster's ca.crt. Put ETCDCTL_ENDPOINTS,
# ETCDCTL_CACERT and ETCDCTL_USER into the Secret `billing`.
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: "0 3 * * *"
  jobTemplate:
    spec:
      # At least as high as --attempts.
      backoffLimit: 10
      podFailurePolicy:
        rules:
          # 77 means that no attempt is left.
          - action: FailJob
            onExitCodes: {containerName: report, operator: In, values: [77]}
      template:
        spec:
          restartPolicy: Never
          # With --drain above 15s, set terminationGracePeriodSeconds to 15 s more than that.
          containers:
            - name: report
              image: registry.example/billing:1
              envFrom: [{secretRef: {name: billing}}]
              env:
                - name: JOB
                  valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
              command: ["/usr/local/bin/holdfast", "lock", "billing/nightly", "--once", "$(JOB)", "--max-age", "26h",
                "--max-time", "1h", "--retry-pause", "1m", "--attempts", "10", "--", "/opt/billing/report"]
