{{- /*
A hook makes the decisions that depend on what is already in the cluster, because `lookup` finds nothing during
`helm template`. See files/prepare.py.
*/}}
{{- $name := include "kvstore.name" . }}

{{- /* The Secrets to generate. An existing Secret must be valid for the `required` hosts. */}}
{{- $members := printf "*.%s" (include "kvstore.domain" .) }}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace }}
{{- $peer := list $members (printf "%s.%s" $members .Values.clusterDomain) }}
{{- $client := list "localhost" "127.0.0.1" $name (trimSuffix ".svc" $service) $service (printf "%s.%s" $service .Values.clusterDomain) }}
{{- $client = concat $peer $client .Values.tls.client.extraNames }}
{{- /* A new certificate has the names of all APIs, so that enabling one later needs no new certificate. */}}
{{- $optional := list }}
{{- range $api := list "consul" "eureka" "zookeeper" }}
{{- $host := printf "%s-%s.%s.svc" $name $api $.Release.Namespace }}
{{- $hosts := list (printf "%s-%s" $name $api) (trimSuffix ".svc" $host) $host (printf "%s.%s" $host $.Values.clusterDomain) }}
{{- if and (get $.Values $api).enabled (get $.Values $api).tls }}
{{- $client = concat $client $hosts }}
{{- else }}
{{- $optional = concat $optional $hosts }}
{{- end }}
{{- end }}
{{- $certificates := dict }}
{{- if not .Values.tls.peer.secretName }}
{{- $_ := set $certificates (print $name "-peer-tls") (dict "kind" "peer" "required" $peer "optional" list) }}
{{- end }}
{{- if not .Values.tls.client.secretName }}
{{- $_ := set $certificates (print $name "-client-tls") (dict "kind" "client" "required" $client "optional" $optional) }}
{{- end }}

{{- $rules := list
  (dict "apiGroups" (list "apps") "resources" (list "statefulsets") "resourceNames" (list $name) "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "pods" "persistentvolumeclaims") "verbs" (list "get"))
  (dict "apiGroups" (list "batch") "resources" (list "jobs") "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "configmaps") "verbs" (list "create"))
  (dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list (print $name "-cluster")) "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list (print $name "-quota")) "verbs" (list "get" "update"))
}}
{{- $secrets := keys $certificates | sortAlpha }}
{{- if .Values.auth.enabled }}
{{- $secrets = append $secrets (include "kvstore.passwordsSecret" .) }}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "serviceaccounts") "resourceNames" (list (print $name "-init")) "verbs" (list "get")) }}
{{- end }}
{{- if $secrets }}
{{- $rules = concat $rules (list
  (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create"))
  (dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" $secrets "verbs" (list "get" "update"))
) }}
{{- end }}

{{- $settings := dict
  "namespace" .Release.Namespace
  "name" $name
  "metadata" (include "kvstore.labelsAndAnnotations" (list . dict) | fromYaml)
  "certificates" $certificates
  "authentication" (toString .Values.auth.enabled)
  "has_own_root_password" (not (empty .Values.auth.rootPasswordSecret))
  "quota_bytes" (include "kvstore.quotaBytes" . | int64)
  "is_restoring" (not (empty .Values.restore.from))
  "replicas" (int .Values.replicas)
  "confirmed_members" (int .Values.confirmMembers)
  "initial_cluster_state" .Values.initialClusterState
  "pod_checksum" (include "kvstore.memberPod" . | sha256sum)
  "allow_quorum_loss" (not (empty .Values.allowQuorumLoss))
}}
{{- include "kvstore.apiJob" (list . (dict
  "component" "prep"
  "script" "files/prepare.py"
  "settings" $settings
  "rules" $rules
  "hook" "pre-install,pre-upgrade,pre-rollback"
)) }}
