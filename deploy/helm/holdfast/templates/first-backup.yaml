{{- $name := printf "%s-backup" (include "holdfast.name" .) }}
{{- if and .Values.backup.enabled (not .Values.backup.claimName) (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name)) }}
{{- $job := include "holdfast.backupJob" . -}}
# Many storage classes bind a claim only when a Pod uses it, and `helm install --wait` waits for that.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot change, so other settings give another name.
  name: {{ $name }}-{{ sha256sum $job | trunc 8 }}
  labels: {app: {{ $name }}}
spec:
  {{- $job | nindent 2 }}
{{- end }}
