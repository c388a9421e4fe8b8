# `start_worker` in `scenario` replaces the words in capitals.
apiVersion: v1
kind: Pod
metadata:
  name: ROLE-TAG
  labels: {role: ROLE}
spec:
  restartPolicy: Never
  containers:
    - name: worker
      image: billing:TAG
      command: [/opt/billing/worker, PREFIX]
      envFrom: [{secretRef: {name: billing}}]
      # Without a request, a Pod gets hardly any processor time on a busy node.
      resources: {requests: {cpu: 100m}}
