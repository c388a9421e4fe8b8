{{- if .Values.networkPolicy.enabled }}
{{- $name := include "holdfast.name" . -}}
# Only members reach the peer port. A rule without `from` admits everything.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {app: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app: {{ $name }}}
    - ports: [{port: 2379}]
      {{- with .Values.networkPolicy.clientsFrom }}
      from:
        - podSelector:
            matchExpressions:
              - {key: app, operator: In, values: [{{ $name }}, {{ $name }}-backup]}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 2381}]
      {{- with .Values.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
