# The members' DNS names, which must resolve before the members are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list . "-members") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvstore.selector" (list . "member") | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
{{- $apis := include "kvstore.apis" . | fromYaml }}
{{- range $api := prepend (keys $apis | sortAlpha) "client" }}
{{- $isClient := eq $api "client" }}
{{- $service := $isClient | ternary $.Values.service (get $.Values $api | default dict).service }}
{{- $port := pick $service "nodePort" | merge (dict "name" $api "port" ($service.port | default 2379)) }}
{{- $ports := list $port }}
{{- if eq $api "dns" }}
{{- $port = merge (dict "protocol" "TCP" "targetPort" $apis.dns) $port }}
{{- $ports = list $port (merge (dict "name" "dns-udp" "protocol" "UDP") $port) }}
{{- else if not $isClient }}
{{- $_ := set $port "targetPort" $api }}
{{- end }}
{{- $spec := pick $service "type" "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" | merge (dict "ports" $ports) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list $ ($isClient | ternary "" (print "-" $api)) $service) | nindent 2 }}
spec:
  {{- toYaml $spec | nindent 2 }}
  selector:
    {{- include "kvstore.selector" (list $ "member") | nindent 4 }}
{{- if eq $api "dns" }}
{{- /*
The Job runs again whenever the Service's spec changes. It is not a hook, because with --wait that would run only after
all members have been replaced.
*/}}
{{- $name := print (include "kvstore.name" $) "-dns" }}
{{- include "kvstore.apiJob" (list $ (dict
  "component" "dns"
  "script" "files/set_dns_ports.py"
  "settings" (dict "namespace" $.Release.Namespace "name" $name "spec" $spec)
  "rules" (list (dict "apiGroups" (list "") "resources" (list "services") "resourceNames" (list $name) "verbs" (list "get" "update")))
  "ownVerbs" (list "get" "delete")
)) }}
{{- end }}
{{- end }}
