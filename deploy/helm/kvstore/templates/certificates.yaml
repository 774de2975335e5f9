{{- /* Each certificate has its own CA, whose key is discarded. Existing Secrets are reused. */}}
{{- $name := include "kvstore.name" . }}
{{- $members := printf "*.%s" (include "kvstore.domain" .) }}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace }}
{{- $peer := list $members (printf "%s.%s" $members .Values.clusterDomain) }}
{{- $client := list "localhost" $name (trimSuffix ".svc" $service) $service (printf "%s.%s" $service .Values.clusterDomain) }}
{{- /* Always included, so that enabling an API later needs no new certificate. */}}
{{- $apiNames := list }}
{{- $needsApiNames := false }}
{{- range $api := list "consul" "eureka" "zookeeper" }}
{{- $host := printf "%s-%s.%s.svc" $name $api $.Release.Namespace }}
{{- $apiNames = concat $apiNames (list (printf "%s-%s" $name $api) (trimSuffix ".svc" $host) $host (printf "%s.%s" $host $.Values.clusterDomain)) }}
{{- $needsApiNames = or $needsApiNames (and (get $.Values $api).enabled (get $.Values $api).tls) }}
{{- end }}
{{- range $kind, $names := dict "peer" $peer "client" (concat $peer $client .Values.tls.client.extraNames) }}
{{- if not (get $.Values.tls $kind).secretName }}
{{- $suffix := printf "-%s-tls" $kind }}
{{- $old := lookup "v1" "Secret" $.Release.Namespace (print $name $suffix) }}
{{- if and $old (ne (join "," $names) (dig "metadata" "annotations" "kvstore/names" "" $old)) }}
{{- fail (printf "the Secret %s%s was not generated for the names %s: set tls.%s.secretName to use your own certificate, or delete the Secret to generate a new certificate and CA" $name $suffix (join "," $names) $kind) }}
{{- end }}
{{- /* Keeping the Secret lets clients trust the cluster after a reinstallation or restore. */}}
{{- $annotations := dict "helm.sh/resource-policy" "keep" "kvstore/names" (join "," $names) }}
{{- if eq $kind "client" }}
{{- if or (not $old) (dig "metadata" "annotations" "kvstore/api-names" "" $old) }}
{{- $_ := set $annotations "kvstore/api-names" (join "," $apiNames) }}
{{- $names = concat $names $apiNames }}
{{- else if $needsApiNames }}
{{- fail (printf "the Secret %s%s was not generated for the Consul, Eureka and ZooKeeper Services: set tls.client.secretName to use your own certificate, or delete the Secret to generate a new certificate and CA" $name $suffix) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "kvstore.metadata" (list $ $suffix (dict "annotations" $annotations)) | nindent 2 }}
type: kubernetes.io/tls
data:
  {{- if $old }}
  {{- toYaml $old.data | nindent 2 }}
  {{- else }}
  {{- $ca := genCA (printf "kvstore %s CA" $kind) 3650 }}
  {{- $pair := genSignedCert (printf "kvstore-%s" $kind) (eq $kind "client" | ternary (list "127.0.0.1") list) $names 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $pair.Cert }}
  tls.key: {{ b64enc $pair.Key }}
  {{- end }}
{{- end }}
{{- end }}
