{{/*
A Job that runs a script with access to the Kubernetes API, and its service account. Takes (list $ DICT), with the keys:
  component  at most four characters, so that the Job's name has at most 63
  script     a file of the chart, which receives `settings` as JSON in its only argument
  rules      the rules of the Job's Role
  ownVerbs   optional: what the Job may do with itself. Its name is then in the variable JOB_NAME.
  hook       optional: the Helm events at which the Job runs. Its permissions are then removed when it has succeeded.
*/}}
{{- define "kvstore.apiJob" -}}
{{- $root := first . }}
{{- $job := last . }}
{{- $suffix := print "-" $job.component }}
{{- $account := print (include "kvstore.name" $root) $suffix }}
{{- $accessAnnotations := dict }}
{{- $jobAnnotations := dict }}
{{- with $job.hook }}
{{- $hook := dict "helm.sh/hook" . "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $accessAnnotations = merge (dict "helm.sh/hook-weight" "-1") $hook }}
{{- $jobAnnotations = merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook }}
{{- end }}
{{- $metadata := include "kvstore.metadata" (list $root $suffix (dict "annotations" $accessAnnotations)) }}
{{- $spec := include "kvstore.apiJobSpec" . }}
{{- $jobSuffix := printf "%s-%.5s" $suffix (sha256sum $spec) }}
{{- $rules := $job.rules }}
{{- with $job.ownVerbs }}
{{- $name := print (include "kvstore.name" $root) $jobSuffix }}
{{- $rules = append $rules (dict "apiGroups" (list "batch") "resources" (list "jobs") "resourceNames" (list $name) "verbs" .) }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules: {{ toJson $rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote $root.Release.Namespace }}}]
---
# Kubernetes does not allow a Job's pod to change, so the name contains a checksum of it.
apiVersion: batch/v1
kind: Job
metadata:
  {{- $extra := dict "labels" (dict "app.kubernetes.io/component" $job.component) "annotations" $jobAnnotations }}
  {{- include "kvstore.metadata" (list $root $jobSuffix $extra) | nindent 2 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}

{{- define "kvstore.apiJobSpec" -}}
{{- $root := first . }}
{{- $job := last . }}
{{- if $job.hook -}}
backoffLimit: 2
ttlSecondsAfterFinished: 3600
{{- else -}}
backoffLimit: 1000
{{- end }}
template:
  metadata:
    labels: {{ include "kvstore.podLabels" (list $root $job.component) }}
    annotations: {{ toJson $root.Values.podAnnotations }}
  spec:
    restartPolicy: {{ if $job.hook }}Never{{ else }}OnFailure{{ end }}
    serviceAccountName: {{ include "kvstore.name" $root }}-{{ $job.component }}
    {{- include "kvstore.pod" $root | nindent 4 }}
    containers:
      - name: {{ $job.component }}
        {{- include "kvstore.container" $root | nindent 8 }}
        command: [python3, -c, {{ $root.Files.Get $job.script | toJson }}]
        args: [{{ toJson $job.settings | toJson }}]
        {{- if $job.ownVerbs }}
        env: [{name: JOB_NAME, valueFrom: {fieldRef: {fieldPath: "metadata.labels['job-name']"}}}]
        {{- end }}
        resources:
          requests: {cpu: 50m, memory: 128Mi}
          limits: {memory: 256Mi}
{{- end }}
