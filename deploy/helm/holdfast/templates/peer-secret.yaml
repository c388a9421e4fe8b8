{{- if and .Values.tls.peers.enabled (not .Values.tls.peers.secretName) }}
{{- $name := printf "%s-peers" (include "holdfast.name" .) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
type: kubernetes.io/tls
data:
  {{- with lookup "v1" "Secret" .Release.Namespace $name }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- /* The key of the CA is not stored, so it signs nothing else. */}}
  {{- $ca := genCA (printf "%s CA" $name) 3650 }}
  {{- $member := genSignedCert $name nil (list (printf "*.%s" $name)) 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $member.Cert }}
  tls.key: {{ b64enc $member.Key }}
  {{- end }}
{{- end }}
