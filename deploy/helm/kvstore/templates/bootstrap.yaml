{{- /*
Records that the cluster exists, so that members with empty volumes never bootstrap another one. The Job is not a hook,
because it must wait for as long as the first members take to start.
*/}}
{{- if not (or (include "kvstore.hasBootstrapped" .) .Values.restore.from) }}
{{- $name := include "kvstore.name" . }}
{{- $rules := list
  (dict "apiGroups" (list "apps") "resources" (list "statefulsets") "resourceNames" (list $name) "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list (print $name "-cluster")) "verbs" (list "get" "update"))
}}
{{- include "kvstore.apiJob" (list . (dict
  "component" "init"
  "script" "files/record_bootstrap.py"
  "settings" (dict "namespace" .Release.Namespace "name" $name)
  "rules" $rules
)) }}
{{- end }}
