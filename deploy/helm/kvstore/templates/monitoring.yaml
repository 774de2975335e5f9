{{- if .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "kvstore.metadata" (list . "" (dict "labels" .Values.monitoring.labels)) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "kvstore.selector" (list . "member") | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # A pod's name is stable, unlike its address.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
        {{- if not (contains "kvstore" (include "kvstore.name" .)) }}
        # The alert rules select the jobs whose name contains "kvstore".
        - {action: replace, replacement: {{ printf "%s/%s-kvstore" .Release.Namespace (include "kvstore.name" .) | quote }}, targetLabel: job}
        {{- end }}
{{- end }}
{{- if .Values.monitoring.alertRules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "kvstore.metadata" (list . "" (dict "labels" .Values.monitoring.labels)) | nindent 2 }}
spec:
  {{- /* A symbolic link to deploy/monitoring/alerts.yml, which `helm package` resolves. */}}
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
