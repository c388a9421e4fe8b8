{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "holdfast.name" . }}
  labels:
    {{- merge (dict) .Values.serviceMonitor.labels (include "holdfast.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {app: {{ include "holdfast.name" . }}}
  endpoints:
    - {port: metrics, interval: 15s}
{{- end }}
