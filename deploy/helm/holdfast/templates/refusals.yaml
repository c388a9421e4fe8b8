{{- /* Refuses what values.schema.json cannot: values that contradict each other, or the installed cluster. */ -}}
{{- $name := include "holdfast.name" . }}
{{- if or (gt (len $name) 45) (not (regexMatch "^[a-z][-a-z0-9]*$" $name)) }}
{{- fail (printf "%s cannot name a Service and a CronJob: choose a release name of up to 36 letters, digits and dashes that begins with a letter" $name) }}
{{- end }}

{{- $needed := include "holdfast.neededMemory" . | int }}
{{- $request := include "holdfast.memoryRequest" . }}
{{- $limit := include "holdfast.memoryLimit" . }}
{{- if lt (include "holdfast.mebibytes" $limit | int) $needed }}
{{- fail (printf "memory.limit is %s, but a member needs %dMi for a quota of %s: raise the limit or lower the quota" $limit $needed .Values.quota) }}
{{- end }}
{{- if lt (include "holdfast.mebibytes" $limit | int) (include "holdfast.mebibytes" $request | int) }}
{{- fail (printf "memory.request is %s, more than memory.limit, %s" $request $limit) }}
{{- end }}

{{- $disk := add (mul 2 (include "holdfast.mebibytes" .Values.quota)) 1280 }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- /* A volume can be expanded through its claim, which leaves the size in the StatefulSet as it was. */}}
{{- $size := dig "spec" "resources" "requests" "storage" "" (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) }}
{{- $size = regexMatch "^[0-9]+[MGT]i$" $size | ternary $size .Values.storage.size }}
{{- if lt (include "holdfast.mebibytes" $size | int64) $disk }}
{{- fail (printf "the volumes have %s, but a member needs %dMi for a quota of %s: raise storage.size, or expand the claims of an installed cluster, or lower the quota" $size $disk .Values.quota) }}
{{- end }}

{{- if and .Values.tls.peers.secretName (not .Values.tls.peers.enabled) }}
{{- fail "tls.peers.secretName is set, but tls.peers.enabled is false" }}
{{- end }}
{{- if and .Values.tls.clients.requireCertificate (not .Values.tls.clients.secretName) }}
{{- fail "tls.clients.requireCertificate needs tls.clients.secretName" }}
{{- end }}

{{- if not (kindIs "bool" (.Values.auth).enabled) }}
{{- fail "choose auth.enabled: true requires credentials, and with false every client that reaches a member has full access. An installation that never set it has false" }}
{{- end }}
{{- if and (.Values.auth).secretName (not (.Values.auth).enabled) }}
{{- fail "auth.secretName is set, but auth.enabled is false" }}
{{- end }}

{{- $seen := dict }}
{{- range include "holdfast.memberEnv" . | fromYamlArray }}
{{- if hasKey $seen .name }}
{{- fail (printf "env.%s cannot be set, because the chart derives it from other values" .name) }}
{{- end }}
{{- $_ := set $seen .name true }}
{{- end }}
{{- range $label, $_ := include "holdfast.labels" . | fromYaml }}
{{- if hasKey $.Values.podLabels $label }}
{{- fail (printf "podLabels.%s cannot be set, because the chart sets it" $label) }}
{{- end }}
{{- end }}

{{- /* The members' data contain their number and URLs. A restore replaces the data. */}}
{{- if and $installed (not .Values.restore.enabled) }}
{{- range $installed.spec.template.spec.containers }}
{{- range .env }}
{{- if and (eq .name "ETCD_INITIAL_CLUSTER") (gt (int $.Values.members) (mul 2 (len (splitList "," .value)))) }}
{{- fail "so many new members could bootstrap a cluster of their own: grow from 3 to 5 and then to 7, and from 1 by a restore" }}
{{- end }}
{{- if and (eq .name "ETCD_INITIAL_CLUSTER") (not (hasPrefix .value (include "holdfast.initialCluster" $))) }}
{{- fail (printf "members cannot decrease and tls.peers.enabled cannot change, because the cluster was bootstrapped as %s. To change them, save a snapshot and restore it with restore.enabled=true" .value) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
