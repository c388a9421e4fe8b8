{{- if and .Values.restore.enabled .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "holdfast.name" .) -}}
# During a restore, `kubectl cp` fetches a snapshot from this Pod.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-reader
spec:
  terminationGracePeriodSeconds: 1
  {{- include "holdfast.pod" . | nindent 2 }}
  containers:
    - name: reader
      image: {{ quote .Values.restore.image }}
      {{- include "holdfast.containerSecurity" . | nindent 6 }}
      command: [sleep, "2147483647"]
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 128Mi}
      volumeMounts:
        - {name: backup, mountPath: /backup, readOnly: true}
  volumes:
    - name: backup
      persistentVolumeClaim: {claimName: {{ .Values.backup.claimName | default $name | quote }}}
{{- end }}
