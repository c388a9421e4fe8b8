apiVersion: v1
kind: PersistentVolume
metadata: {name: NAME}
spec:
  # The size of the chart's largest claim. Nothing reserves or enforces it.
  capacity: {storage: 40Gi}
  accessModes: [ReadWriteOnce]
  # Unlike a hostPath, a local volume gets the Pod's fsGroup.
  local: {path: /var/lib/NAME}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]
