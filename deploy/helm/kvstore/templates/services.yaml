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
{{- range $api := prepend (include "kvstore.apis" . | fromYaml | keys | sortAlpha) "client" }}
{{- $isClient := eq $api "client" }}
{{- $service := $isClient | ternary $.Values.service (get $.Values $api | default dict).service }}
{{- $port := pick $service "nodePort" | merge (dict "name" $api "port" ($service.port | default 2379)) }}
{{- if not $isClient }}
{{- $_ := set $port "targetPort" $api }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvstore.metadata" (list $ ($isClient | ternary "" (print "-" $api)) $service) | nindent 2 }}
spec:
  {{- pick $service "type" "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" | toYaml | nindent 2 }}
  selector:
    {{- include "kvstore.selector" (list $ "member") | nindent 4 }}
  ports:
    - {{ toJson $port }}
    {{- if eq $api "dns" }}
    - {{ merge (dict "name" "dns-udp" "targetPort" "dns-udp" "protocol" "UDP") $port | toJson }}
    {{- end }}
{{- end }}
