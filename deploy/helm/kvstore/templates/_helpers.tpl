{{/* Ignores the alias in a parent chart, because renaming existing resources would create an empty cluster. */}}
{{- define "kvstore.application" -}}
{{ .Values.nameOverride | default "kvstore" }}
{{- end }}

{{- define "kvstore.name" -}}
{{- $application := include "kvstore.application" . }}
{{- and (eq $application "kvstore") (contains "kvstore" .Release.Name) | ternary .Release.Name (printf "%s-%s" .Release.Name $application) }}
{{- end }}

{{/* The container ports of the optional APIs that are enabled, as YAML. */}}
{{- define "kvstore.apis" -}}
{{- range $api, $port := dict "dns" 8600 "consul" 8500 "eureka" 8761 "zookeeper" 2181 }}
{{- if (get $.Values $api).enabled }}
{{ $api }}: {{ $port }}
{{- end }}
{{- end }}
{{- end }}

{{/* The domain of the members' DNS names. */}}
{{- define "kvstore.domain" -}}
{{ include "kvstore.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "kvstore.endpoint" -}}
https://{{ include "kvstore.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}

{{- define "kvstore.initialCluster" -}}
{{- range $number := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "kvstore.name" $) $number }}
{{- if $number }},{{ end }}{{ $pod }}=https://{{ $pod }}.{{ include "kvstore.domain" $ }}:2380
{{- end }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "kvstore.selector" -}}
app.kubernetes.io/name: {{ include "kvstore.application" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The metadata of a resource. Takes (list $ NAME_SUFFIX), and optionally a dict with more labels and annotations. */}}
{{- define "kvstore.metadata" -}}
name: {{ include "kvstore.name" (first .) }}{{ index . 1 }}
namespace: {{ (first .).Release.Namespace | quote }}
{{ include "kvstore.labelsAndAnnotations" (list (first .) (eq (len .) 3 | ternary (last .) dict)) }}
{{- end }}

{{/* Takes (list $ DICT), as above. */}}
{{- define "kvstore.labelsAndAnnotations" -}}
{{- $root := first . }}
{{- $standard := include "kvstore.labels" $root | fromYaml -}}
labels: {{ mergeOverwrite $standard $root.Values.commonLabels ((last .).labels | default dict) | toJson }}
{{- with mergeOverwrite dict $root.Values.commonAnnotations ((last .).annotations | default dict) }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "kvstore.labels" -}}
app.kubernetes.io/name: {{ include "kvstore.application" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "kvstore-%s" .Chart.Version | replace "+" "_" | quote }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "kvstore.podLabels" -}}
{{ mergeOverwrite (include "kvstore.selector" . | fromYaml) (first .).Values.podLabels | toJson }}
{{- end }}

{{/* Takes (list $ "peer") or (list $ "client"). */}}
{{- define "kvstore.tlsSecret" -}}
{{ (get (first .).Values.tls (last .)).secretName | default (printf "%s-%s-tls" (include "kvstore.name" (first .)) (last .)) | quote }}
{{- end }}

{{/* Not empty if auth.enabled is `true`, as opposed to `auto` or `false`. */}}
{{- define "kvstore.requiresAuth" -}}
{{- if eq (toString .Values.auth.enabled) "true" }}true{{ end }}
{{- end }}

{{/* The Secret that files/prepare.py generates. Its entries are empty for a release that stays without authentication. */}}
{{- define "kvstore.passwordsSecret" -}}
{{ include "kvstore.name" . }}-passwords
{{- end }}

{{/* A volume with root's password in the file `password`. */}}
{{- define "kvstore.rootVolume" -}}
name: root
secret:
  secretName: {{ .Values.auth.rootPasswordSecret | default (include "kvstore.passwordsSecret" .) | quote }}
  defaultMode: 0440
  items: [{key: password, path: password}]
{{- end }}

{{/* The certificates in a Secret's ca.crt, in a comparable form. Empty without the Secret. Takes (list $ NAME). */}}
{{- define "kvstore.authorities" -}}
{{- $bundle := lookup "v1" "Secret" (first .).Release.Namespace (last .) | dig "data" "ca.crt" "" | b64dec | nospace }}
{{- regexFindAll "BEGINCERTIFICATE-+[^-]+" $bundle -1 | uniq | sortAlpha | join "," }}
{{- end }}

{{/* Not empty if OpenShift assigns the IDs. Members that already have a user ID keep it, because it owns their files. */}}
{{- define "kvstore.openShift" -}}
{{- if ne (toString .Values.openShift) "auto" }}
{{- if .Values.openShift }}true{{ end }}
{{- else if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- $members := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvstore.name" .) }}
{{- if ne (dig "spec" "template" "spec" "securityContext" "runAsGroup" 0 $members | int) 10001 }}true{{ end }}
{{- end }}
{{- end }}

{{/* Settings of every pod. */}}
{{- define "kvstore.pod" -}}
# Service links would define KVSTORE_* variables, which kvstore reads as configuration.
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not (include "kvstore.openShift" .) }}
{{- $context = merge $context (dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001) }}
{{- end }}
securityContext: {{ mergeOverwrite $context .Values.podSecurityContext | toJson }}
{{- with concat .Values.image.pullSecrets ((.Values.global).imagePullSecrets | default list) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* Settings of every container. */}}
{{- define "kvstore.container" -}}
{{- $repository := required "image.repository is not set: set it to the kvstore image in your registry" .Values.image.repository }}
{{- if and (.Values.global).imageRegistry (not (regexMatch "^(localhost|[^/]*[.:][^/]*)/" $repository)) }}
{{- $repository = printf "%s/%s" (trimSuffix "/" .Values.global.imageRegistry) $repository }}
{{- end -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Spreads a component's pods over nodes and zones. Takes (list $ COMPONENT). */}}
{{- define "kvstore.placement" -}}
{{- $selector := dict "matchLabels" (include "kvstore.selector" . | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
affinity:
  podAntiAffinity:
    {{- if and (eq (first .).Values.antiAffinity "required") (ne (last .) "agent") }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {{ toJson $term }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm: {{ toJson $term }}
    {{- end }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {{ toJson $selector }}
{{- end }}

{{- define "kvstore.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ .Values.persistence.size }}}
{{- with .Values.persistence.storageClass }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* Takes the values `backup` or `restore.source`. Empty if they name no place. */}}
{{- define "kvstore.location" -}}
{{ if .existingClaim }}/backups{{ else }}{{ .destination }}{{ end }}
{{- end }}

{{/* The mounts and volumes that members and restore Jobs have in common. They take (list $ VALUES), as above. */}}
{{- define "kvstore.mounts" -}}
- {name: data, mountPath: /var/lib/kvstore}
- {name: tmp, mountPath: /tmp}
{{- if (last .).existingClaim }}
- {name: backups, mountPath: /backups{{ if (last .).readOnly }}, readOnly: true{{ end }}}
{{- end }}
{{- if (last .).encryptionSecret }}
- {name: backup-key, mountPath: /etc/kvstore/backup, readOnly: true}
{{- end }}
{{- range (first .).Values.extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "kvstore.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- with (last .).existingClaim }}
- name: backups
  persistentVolumeClaim: {claimName: {{ quote . }}{{ if (last $).readOnly }}, readOnly: true{{ end }}}
{{- end }}
{{- with (last .).encryptionSecret }}
- name: backup-key
  secret:
    secretName: {{ quote . }}
    defaultMode: 0440
    items: [{key: key, path: key}]
{{- end }}
{{- range (first .).Values.extraVolumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The value that extraArgs or extraEnv gives to a flag, `unknown` for a valueFrom, or nothing. Takes (list $ FLAG). */}}
{{- define "kvstore.extraSetting" -}}
{{- $flag := last . }}
{{- $value := "" }}
{{- range (first .).Values.extraEnv }}
{{- if toString .name | regexMatch (printf "^(KVSTORE|ETCD)_%s$" (upper $flag | replace "-" "_")) }}
{{- $value = .valueFrom | empty | ternary .value "unknown" }}
{{- end }}
{{- end }}
{{- range (first .).Values.extraArgs }}
{{- if hasPrefix (printf "--%s=" $flag) . }}
{{- $value = trimPrefix (printf "--%s=" $flag) . }}
{{- end }}
{{- end }}
{{- $value }}
{{- end }}

{{/* Not empty if the cluster is known to exist. During `helm template`, only the value can tell. */}}
{{- define "kvstore.hasBootstrapped" -}}
{{- $config := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-cluster" (include "kvstore.name" .)) }}
{{- if has "existing" (list .Values.initialClusterState (dig "data" "KVSTORE_INITIAL_CLUSTER_STATE" "" $config)) }}true{{ end }}
{{- end }}

{{/*
The largest quota that fits persistence.size, up to the server's default of 2 GiB. A member needs four times its quota
plus 1 GiB. The quota is at least 32 MiB.
*/}}
{{- define "kvstore.quotaBytes" -}}
{{- $size := .Values.persistence.size }}
{{- $units := dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $bytes := mulf (regexFind "^[0-9.]+" $size) (get $units (regexFind "[A-Za-z]+$" $size)) | int64 }}
{{- $oneGiB := 1073741824 }}
{{- div (sub $bytes $oneGiB) 4 | max (div $oneGiB 32) | min (mul 2 $oneGiB) }}
{{- end }}

{{/*
The value for --max-client-memory-bytes: half of the memory limit, which leaves the rest to the member and its caches,
but at least what the server requires. It is empty without a limit, or if the user sets it.
*/}}
{{- define "kvstore.clientMemoryBytes" -}}
{{- $limit := dig "limits" "memory" "" .Values.resources | toString }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]+$" $limit }}
{{- $bytes := mulf (trimSuffix $unit $limit) (get $units $unit) | int64 }}
{{- $requestBytes := include "kvstore.extraSetting" (list . "max-request-bytes") }}
{{- if and $bytes (ne $requestBytes "unknown") (not (include "kvstore.extraSetting" (list . "max-client-memory-bytes"))) }}
{{- max (div $bytes 2) (mul 32 $requestBytes) 50331648 }}
{{- end }}
{{- end }}

{{/*
The value for --auto-compaction-retention. The default covers two backup intervals, so that each backup's history reaches
back to the previous backup even if it is late.
*/}}
{{- define "kvstore.compactionRetention" -}}
{{- $retention := .Values.compactionRetention }}
{{- if not (kindIs "string" $retention) }}
{{- int64 $retention }}
{{- else if $retention }}
{{- $retention }}
{{- else if or (include "kvstore.location" .Values.backup) (include "kvstore.extraSetting" (list . "backup-destination")) }}
{{- $interval := include "kvstore.extraSetting" (list . "backup-interval") | default .Values.backup.interval | default "1h" }}
{{- $start := toDate "2006" "2000" }}
{{- $seconds := sub (dateModify $interval $start | unixEpoch) (unixEpoch $start) }}
{{- if not $seconds }}
{{- fail (printf "cannot derive the retention from the backup interval %q: set compactionRetention to twice the interval" $interval) }}
{{- end }}
{{- mul 2 $seconds | max 3600 | duration }}
{{- else -}}
1h
{{- end }}
{{- end }}

{{/* The value for --auto-compaction-quota-percent, or nothing for the server's default. */}}
{{- define "kvstore.compactionPercent" -}}
{{- $isRetentionOff := regexMatch "^[0.smh]+$" (toString .Values.compactionRetention) }}
{{- if regexMatch "^[0-9]" (toString .Values.compactionQuotaPercent) }}
{{- int .Values.compactionQuotaPercent }}
{{- else if and $isRetentionOff (not (include "kvstore.extraSetting" (list . "auto-compaction-quota-percent"))) -}}
0
{{- end }}
{{- end }}
