{{/* The name of the StatefulSet, and the beginning of all other names. */}}
{{- define "holdfast.name" -}}
{{ .Release.Name }}{{ if not (contains "holdfast" .Release.Name) }}-holdfast{{ end }}
{{- end }}

{{/* Selectors use `app` alone. That of a StatefulSet cannot change. */}}
{{- define "holdfast.labels" -}}
app: {{ include "holdfast.name" . }}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "holdfast.mebibytes" -}}
{{ mul (regexFind "^[0-9]+" .) (get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (regexFind "[A-Z]i$" .)) }}
{{- end }}

{{/* In MiB: a full store, room for the allocator, and what a member needs besides its data. */}}
{{- define "holdfast.neededMemory" -}}
{{- $quota := include "holdfast.mebibytes" .Values.quota -}}
{{ add $quota (div $quota 4) 256 }}
{{- end }}

{{- define "holdfast.memoryRequest" -}}
{{ .Values.memory.request | default (printf "%sMi" (include "holdfast.neededMemory" .)) }}
{{- end }}

{{- define "holdfast.memoryLimit" -}}
{{- $quota := include "holdfast.mebibytes" .Values.quota -}}
{{- $request := include "holdfast.mebibytes" (include "holdfast.memoryRequest" .) -}}
{{ .Values.memory.limit | default (printf "%dMi" (max (mul 3 $quota) (mul 2 $request))) }}
{{- end }}

{{- define "holdfast.peerScheme" -}}
http{{ if .Values.tls.peers.enabled }}s{{ end }}
{{- end }}

{{- define "holdfast.clientScheme" -}}
http{{ if .Values.tls.clients.secretName }}s{{ end }}
{{- end }}

{{- define "holdfast.initialCluster" -}}
{{- $name := include "holdfast.name" . -}}
{{- range $i := until (int .Values.members) -}}
{{ if $i }},{{ end }}{{ $name }}-{{ $i }}={{ include "holdfast.peerScheme" $ }}://{{ $name }}-{{ $i }}.{{ $name }}-peers:2380
{{- end }}
{{- end }}

{{/* The variables that identify a member and its data, for the server and for `holdfast restore`. */}}
{{- define "holdfast.identityEnv" -}}
- name: POD_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
- {name: ETCD_NAME, value: $(POD_NAME)}
- name: ETCD_INITIAL_CLUSTER
  value: {{ include "holdfast.initialCluster" . | quote }}
- name: ETCD_INITIAL_ADVERTISE_PEER_URLS
  value: "{{ include "holdfast.peerScheme" . }}://$(POD_NAME).{{ include "holdfast.name" . }}-peers:2380"
# A subdirectory, because the file system keeps its own files in the root of the volume.
- {name: ETCD_DATA_DIR, value: /var/lib/holdfast/data}
{{- range $variable, $value := .Values.env }}
{{- /* Helm reads every number of a file as a float, and would print a large one with an exponent. */}}
- {name: {{ $variable | quote }}, value: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}}
{{- end }}
{{- end }}

{{- define "holdfast.memberEnv" -}}
{{- $client := include "holdfast.clientScheme" . -}}
{{- $url := printf "%s://$(POD_NAME).%s-peers.$(POD_NAMESPACE).svc:2379" $client (include "holdfast.name" .) -}}
{{ include "holdfast.identityEnv" . }}
- name: POD_NAMESPACE
  valueFrom:
    fieldRef: {fieldPath: metadata.namespace}
- {name: ETCD_ADVERTISE_CLIENT_URLS, value: {{ quote $url }}}
- {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $client }}://0.0.0.0:2379"}
- {name: ETCD_LISTEN_PEER_URLS, value: "{{ include "holdfast.peerScheme" . }}://0.0.0.0:2380"}
# Answers from the start, so a member that loads its data or waits for the others is not restarted.
- {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
- {name: ETCD_QUOTA_BACKEND_BYTES, value: "{{ mul (include "holdfast.mebibytes" .Values.quota) 1048576 }}"}
{{- if (.Values.auth).enabled }}
- name: HOLDFAST_ROOT_PASSWORD_HASH
  valueFrom:
    secretKeyRef: {name: {{ include "holdfast.rootSecret" . }}, key: hash}
{{ include "holdfast.rootEnv" . }}
{{- end }}
{{- if .Values.tls.peers.enabled }}
- {name: ETCD_PEER_CERT_FILE, value: /etc/holdfast/peers/tls.crt}
- {name: ETCD_PEER_KEY_FILE, value: /etc/holdfast/peers/tls.key}
- {name: ETCD_PEER_TRUSTED_CA_FILE, value: /etc/holdfast/peers/ca.crt}
- {name: ETCD_PEER_CLIENT_CERT_AUTH, value: "true"}
{{- end }}
{{- if .Values.tls.clients.secretName }}
- {name: ETCD_CERT_FILE, value: /etc/holdfast/clients/tls.crt}
- {name: ETCD_KEY_FILE, value: /etc/holdfast/clients/tls.key}
{{- if .Values.tls.clients.requireCertificate }}
- {name: ETCD_TRUSTED_CA_FILE, value: /etc/holdfast/clients/ca.crt}
{{- end }}
# For commands in this Pod.
- {name: ETCDCTL_ENDPOINTS, value: {{ quote $url }}}
{{ include "holdfast.commandTlsEnv" . }}
{{- end }}
{{- end }}

{{- define "holdfast.rootSecret" -}}
{{ .Values.auth.secretName | default (printf "%s-root" (include "holdfast.name" .)) | quote }}
{{- end }}

{{- define "holdfast.rootEnv" -}}
- {name: ETCDCTL_USER, value: root}
- name: ETCDCTL_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ include "holdfast.rootSecret" . }}, key: password}
{{- end }}

{{- define "holdfast.commandTlsEnv" -}}
- {name: ETCDCTL_CACERT, value: /etc/holdfast/clients/ca.crt}
{{- if .Values.tls.clients.requireCertificate }}
- {name: ETCDCTL_CERT, value: /etc/holdfast/clients/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/holdfast/clients/tls.key}
{{- end }}
{{- end }}

{{/* What the Pods of members and of backups have in common. They pass the Pod Security level `restricted`. */}}
{{- define "holdfast.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if not .Values.anyUser }}
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  {{- end }}
  {{- /* Otherwise each start of a Pod opens all files to the group. */}}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field := list "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- define "holdfast.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{ include "holdfast.containerSecurity" . }}
{{- end }}

{{- define "holdfast.containerSecurity" -}}
# The last line of the log says why the process ended.
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "holdfast.memberResources" -}}
resources:
  # All data are in memory, up to the quota.
  requests: {cpu: {{ quote .Values.cpu }}, memory: {{ include "holdfast.memoryRequest" . }}}
  limits: {memory: {{ include "holdfast.memoryLimit" . }}}
{{- end }}

{{- define "holdfast.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .size }}}
{{- end }}

{{- define "holdfast.backupJob" -}}
{{- $name := include "holdfast.name" . -}}
backoffLimit: 6
# A Pod that is never scheduled must not hold back all later backups.
activeDeadlineSeconds: 7200
template:
  metadata:
    labels: {app: {{ $name }}-backup}
  spec:
    restartPolicy: Never
    {{- include "holdfast.pod" . | nindent 4 }}
    containers:
      - name: holdfast-backup
        {{- include "holdfast.container" . | nindent 8 }}
        command: [/usr/local/bin/holdfast, snapshot, save, --keep, "{{ int .Values.backup.keep }}", /backup]
        env:
          - {name: ETCDCTL_ENDPOINTS, value: "{{ include "holdfast.clientScheme" . }}://{{ $name }}:2379"}
          # A restore discards the history.
          - {name: HOLDFAST_SNAPSHOT_NO_HISTORY, value: "true"}
          {{- if .Values.tls.clients.secretName }}
          {{- include "holdfast.commandTlsEnv" . | nindent 10 }}
          {{- end }}
          {{- if and (.Values.auth).enabled (not .Values.backup.userSecretName) }}
          {{- include "holdfast.rootEnv" . | nindent 10 }}
          {{- end }}
          {{- with .Values.backup.userSecretName }}
          - name: ETCDCTL_USER
            valueFrom:
              secretKeyRef: {name: {{ quote . }}, key: username}
          - name: ETCDCTL_PASSWORD
            valueFrom:
              secretKeyRef: {name: {{ quote . }}, key: password}
          {{- end }}
        resources:
          requests: {cpu: 100m, memory: 128Mi}
          limits: {memory: 512Mi}
        volumeMounts:
          - {name: backup, mountPath: /backup}
          {{- if .Values.tls.clients.secretName }}
          - {name: clients, mountPath: /etc/holdfast/clients, readOnly: true}
          {{- end }}
    volumes:
      - name: backup
        persistentVolumeClaim: {claimName: {{ .Values.backup.claimName | default (printf "%s-backup" $name) | quote }}}
      {{- with .Values.tls.clients.secretName }}
      - name: clients
        secret: {secretName: {{ quote . }}, defaultMode: 288}
      {{- end }}
{{- end }}
