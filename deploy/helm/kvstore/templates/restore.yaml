{{- /*
Restores run in Jobs while no member runs. An init container would restore again whenever a member lost its volume, and
that member would rejoin with its old ID but without its votes.
*/}}
{{- if .Values.restore.from }}
{{- $source := .Values.backup }}
{{- if include "kvstore.location" .Values.restore.source }}
{{- $source = merge (dict "readOnly" true) .Values.restore.source }}
{{- end }}
{{- range $number := until (int .Values.replicas) }}
{{- with $ }}
{{- $pod := printf "%s-%d" (include "kvstore.name" .) $number }}
---
# The StatefulSet finds this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $pod }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvstore.selector" (list . "member") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  {{- include "kvstore.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvstore.metadata" (list . (printf "-restore-%d" $number)) | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{ include "kvstore.podLabels" (list . "restore") }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ include "kvstore.name" . }}
      {{- include "kvstore.pod" . | nindent 6 }}
      {{- include "kvstore.placement" (list . "restore") | nindent 6 }}
      containers:
        - name: restore
          {{- include "kvstore.container" . | nindent 10 }}
          args:
            - snapshot
            - restore
            {{- $destination := include "kvstore.location" $source | trimSuffix "/" }}
            {{- if eq .Values.restore.from "latest" }}
            - {{ quote $destination }}
            - --latest
            {{- else }}
            - {{ printf "%s/%s" $destination .Values.restore.from | quote }}
            {{- end }}
            - --name={{ $pod }}
            - --data-dir=/var/lib/kvstore/data
            - --initial-cluster={{ include "kvstore.initialCluster" . }}
            {{- with .Values.restore.id }}
            - --initial-cluster-token={{ . }}
            {{- end }}
            - --initial-advertise-peer-urls=https://{{ $pod }}.{{ include "kvstore.domain" . }}:2380
            {{- if .Values.restore.continueHistory }}
            - --continue-history
            {{- end }}
            {{- with .Values.restore.bumpRevision }}
            - --bump-revision={{ int64 . }}
            - --mark-compacted
            {{- end }}
            {{- with $source.s3.endpoint }}
            - {{ printf "--s3-endpoint=%s" . | quote }}
            {{- end }}
            {{- if $source.encryptionSecret }}
            - --encryption-key-file=/etc/kvstore/backup/key
            {{- end }}
            {{- range .Values.restore.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env: {{ toJson .Values.extraEnv }}
          {{- with $source.s3.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "kvstore.mounts" (list . $source) | nindent 12 }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $pod }}}
        {{- include "kvstore.volumes" (list . $source) | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}
