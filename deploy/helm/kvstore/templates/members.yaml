apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "kvstore.metadata" (list . "" (dict "annotations" .Values.serviceAccountAnnotations)) | nindent 2 }}
automountServiceAccountToken: false
---
# These settings matter only to a member with an empty volume. They are not in the pod template, so that changing them
# restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvstore.metadata" (list . "-cluster") | nindent 2 }}
data:
  KVSTORE_INITIAL_CLUSTER: {{ include "kvstore.initialCluster" . | quote }}
  {{- /* Otherwise the manifest omits the entry, so that applying it again keeps what the Job in bootstrap.yaml writes. */}}
  {{- if include "kvstore.hasBootstrapped" . }}
  KVSTORE_INITIAL_CLUSTER_STATE: existing
  {{- end }}
{{- if gt (int .Values.replicas) 1 }}
---
# Keeps a quorum while nodes are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvstore.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: {{ gt (int .Values.replicas) 2 | ternary 1 0 }}
  selector:
    matchLabels:
      {{- include "kvstore.selector" (list . "member") | nindent 6 }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- /* Tells files/prepare.py whether an upgrade replaces the pods. */}}
  {{- $checksum := dict "kvstore/pod-checksum" (include "kvstore.memberPod" . | sha256sum) }}
  {{- include "kvstore.metadata" (list . "" (dict "annotations" $checksum)) | nindent 2 }}
spec:
  serviceName: {{ include "kvstore.name" . }}-members
  replicas: {{ if .Values.restore.from }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # Bootstrapping requires a quorum, so the pods start in parallel. Upgrades still replace one member at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "kvstore.selector" (list . "member") | nindent 6 }}
  template:
    {{- include "kvstore.memberPod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "kvstore.claim" . | nindent 8 }}

{{- define "kvstore.memberPod" -}}
metadata:
  labels: {{ include "kvstore.podLabels" (list . "member") }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  serviceAccountName: {{ include "kvstore.name" . }}
  terminationGracePeriodSeconds: 60
  {{- include "kvstore.pod" . | nindent 2 }}
  {{- include "kvstore.placement" (list . "member") | nindent 2 }}
  containers:
    - name: kvstore
      {{- include "kvstore.container" . | nindent 6 }}
      args:
        - serve
        {{- include "kvstore.memberFlags" . | nindent 8 }}
        {{- range .Values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env:
        - name: POD
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        {{- if include "kvstore.requiresAuth" . }}
        - {name: KVSTORE_ROOT_PASSWORD_FILE, value: /etc/kvstore/root/password}
        {{- else if .Values.auth.enabled }}
        # The hook decides, and no member starts before it has.
        - name: KVSTORE_ROOT_PASSWORD_FILE
          valueFrom: {secretKeyRef: {name: {{ include "kvstore.passwordsSecret" . }}, key: password-file}}
        {{- end }}
        {{- with include "kvstore.clientMemoryBytes" . }}
        - {name: KVSTORE_MAX_CLIENT_MEMORY_BYTES, value: {{ quote . }}}
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      envFrom:
        - configMapRef: {name: {{ include "kvstore.name" . }}-cluster}
        {{- if not (include "kvstore.extraSetting" (list . "quota-backend-bytes")) }}
        - configMapRef: {name: {{ include "kvstore.name" . }}-quota}
        {{- end }}
        {{- with .Values.backup.s3.credentialsSecret }}
        - secretRef: {name: {{ quote . }}}
        {{- end }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
        {{- /* DNS would need two entries with one number, which a client-side patch merges into one. */}}
        {{- range $api, $port := omit (include "kvstore.apis" . | fromYaml) "dns" }}
        - {name: {{ $api }}, containerPort: {{ $port }}}
        {{- end }}
      # Allows ten minutes to open a large database.
      startupProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 300
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        periodSeconds: 5
        timeoutSeconds: 5
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: client-tls, mountPath: /etc/kvstore/client, readOnly: true}
        - {name: peer-tls, mountPath: /etc/kvstore/peer, readOnly: true}
        {{- if .Values.auth.enabled }}
        - {name: root, mountPath: /etc/kvstore/root, readOnly: true}
        {{- end }}
        {{- include "kvstore.mounts" (list . .Values.backup) | nindent 8 }}
  volumes:
    - name: client-tls
      secret: {secretName: {{ include "kvstore.tlsSecret" (list . "client") }}, defaultMode: 0440}
    - name: peer-tls
      secret: {secretName: {{ include "kvstore.tlsSecret" (list . "peer") }}, defaultMode: 0440}
    {{- if .Values.auth.enabled }}
    - {{ include "kvstore.rootVolume" . | fromYaml | toJson }}
    {{- end }}
    {{- include "kvstore.volumes" (list . .Values.backup) | nindent 4 }}
{{- end }}

{{- /* The flags that the chart passes to a member, as a YAML list. */}}
{{- define "kvstore.memberFlags" -}}
- --name=$(POD)
- --data-dir=/var/lib/kvstore/data
- --listen-client-urls=https://0.0.0.0:2379
- --advertise-client-urls=https://$(POD).{{ include "kvstore.domain" . }}:2379
- --listen-peer-urls=https://0.0.0.0:2380
- --initial-advertise-peer-urls=https://$(POD).{{ include "kvstore.domain" . }}:2380
- --listen-metrics-urls=http://0.0.0.0:2381
{{- range $api, $port := include "kvstore.apis" . | fromYaml }}
- --listen-{{ $api }}={{ if (get $.Values $api).tls }}https://{{ end }}0.0.0.0:{{ $port }}
{{- end }}
- --auto-compaction-retention={{ include "kvstore.compactionRetention" . }}
{{- with include "kvstore.compactionPercent" . }}
- --auto-compaction-quota-percent={{ . }}
{{- end }}
- --cert-file=/etc/kvstore/client/tls.crt
- --key-file=/etc/kvstore/client/tls.key
{{- if .Values.tls.client.requireCertificates }}
- --client-cert-auth
- --trusted-ca-file=/etc/kvstore/client/ca.crt
{{- /* checks.yaml accepts these listeners only with authentication. */}}
{{- $plaintext := list }}
{{- range $api, $_ := include "kvstore.apis" . | fromYaml }}
{{- if not (get $.Values $api).tls }}
{{- $plaintext = append $plaintext (print "listen-" $api) }}
{{- end }}
{{- end }}
{{- with $plaintext }}
- --allow-plaintext={{ join "," . }}
{{- end }}
{{- end }}
- --peer-cert-file=/etc/kvstore/peer/tls.crt
- --peer-key-file=/etc/kvstore/peer/tls.key
- --peer-client-cert-auth
- --peer-trusted-ca-file=/etc/kvstore/peer/ca.crt
# A pod's address changes when it is replaced, and DNS lags behind. The dedicated CA identifies peers.
- --peer-skip-client-san-verification
{{- with include "kvstore.location" .Values.backup }}
- {{ printf "--backup-destination=%s" . | quote }}
{{- end }}
{{- with .Values.backup.interval }}
- --backup-interval={{ . }}
{{- end }}
{{- if toString .Values.backup.retainCount }}
- --backup-retain-count={{ int64 .Values.backup.retainCount }}
{{- end }}
{{- with .Values.backup.retainAge }}
- --backup-retain-age={{ . }}
{{- end }}
{{- with .Values.backup.s3.endpoint }}
- {{ printf "--backup-s3-endpoint=%s" . | quote }}
{{- end }}
{{- if .Values.backup.encryptionSecret }}
- --backup-encryption-key-file=/etc/kvstore/backup/key
{{- end }}
{{- end }}
