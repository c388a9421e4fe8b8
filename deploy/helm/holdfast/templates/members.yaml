{{- $name := include "holdfast.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "holdfast.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.members }}
  # Members of a new cluster wait for each other.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  {{- /* In a restore, Pods below the partition would return as the old cluster. */}}
  {{- if and .Values.partition (not .Values.restore.enabled) }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: {{ int .Values.partition }}}
  {{- end }}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels:
        {{- include "holdfast.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: 30
      {{- include "holdfast.pod" . | nindent 6 }}
      {{- range $field := list "priorityClassName" "topologySpreadConstraints" "affinity" }}
      {{- with get $.Values $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- if not .Values.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: {{ $name }}}
      {{- end }}
      {{- if .Values.restore.enabled }}
      initContainers:
        - name: receive
          image: {{ quote .Values.restore.image }}
          {{- include "holdfast.containerSecurity" . | nindent 10 }}
          {{- include "holdfast.memberResources" . | nindent 10 }}
          workingDir: /var/lib/holdfast
          # The signal is used up, so a Pod that starts again does not restore a second time.
          command:
            - sh
            - -ec
            - |
              trap 'exit 1' TERM
              echo "copy the snapshot to /restore/snapshot.db, then create /restore/go"
              until rm /restore/go 2> /dev/null && test -s /restore/snapshot.db; do sleep 1; done
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            - {name: restore, mountPath: /restore}
        - name: restore
          {{- include "holdfast.container" . | nindent 10 }}
          {{- include "holdfast.memberResources" . | nindent 10 }}
          args: {{ concat (list "restore" "/restore/snapshot.db" "--replace-data") .Values.restore.flags | toJson }}
          env:
            {{- include "holdfast.identityEnv" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            - {name: restore, mountPath: /restore}
            - {name: tmp, mountPath: /tmp}
        # The kubelet may repeat any init container. Without the file, `restore` cannot replace data that has served since.
        - name: discard
          image: {{ quote .Values.restore.image }}
          {{- include "holdfast.containerSecurity" . | nindent 10 }}
          {{- include "holdfast.memberResources" . | nindent 10 }}
          workingDir: /var/lib/holdfast
          command: [sh, -ec, rm -f /restore/snapshot.db]
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            - {name: restore, mountPath: /restore}
      {{- end }}
      containers:
        - name: holdfast
          {{- include "holdfast.container" . | nindent 10 }}
          {{- include "holdfast.memberResources" . | nindent 10 }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          env:
            {{- include "holdfast.memberEnv" . | nindent 12 }}
          # Holds back the other probes until the process listens. It also succeeds while the data load.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 8
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast}
            {{- if .Values.tls.peers.enabled }}
            - {name: peers, mountPath: /etc/holdfast/peers, readOnly: true}
            {{- end }}
            {{- if .Values.tls.clients.secretName }}
            - {name: clients, mountPath: /etc/holdfast/clients, readOnly: true}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- /* 288 is the mode 0440. */}}
        {{- if .Values.tls.peers.enabled }}
        - name: peers
          secret: {secretName: {{ .Values.tls.peers.secretName | default (printf "%s-peers" $name) | quote }}, defaultMode: 288}
        {{- end }}
        {{- with .Values.tls.clients.secretName }}
        - name: clients
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- if .Values.restore.enabled }}
        - {name: restore, emptyDir: {}}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "holdfast.claimSpec" .Values.storage | nindent 8 }}
