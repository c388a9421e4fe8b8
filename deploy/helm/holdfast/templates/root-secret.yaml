{{- if and (.Values.auth).enabled (not (.Values.auth).secretName) }}
{{- $name := printf "%s-root" (include "holdfast.name" .) -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
  # The volumes outlast `helm uninstall`, and are of no use without this password.
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- with lookup "v1" "Secret" .Release.Namespace $name }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $password := randAlphaNum 32 }}
  password: {{ b64enc $password }}
  hash: {{ bcrypt $password | b64enc }}
  {{- end }}
{{- end }}
