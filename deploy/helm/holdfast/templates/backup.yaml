{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "holdfast.name" .) }}
{{- if not .Values.backup.claimName -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
  annotations: {helm.sh/resource-policy: keep}
spec:
  {{- include "holdfast.claimSpec" .Values.backup.storage | nindent 2 }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      {{- include "holdfast.backupJob" . | nindent 6 }}
{{- end }}
