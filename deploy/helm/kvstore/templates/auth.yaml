{{- if and (include "kvstore.requiresAuth" .) (not .Values.restore.from) }}
{{- $auth := .Values.auth }}
{{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvstore.metadata" (list . "-auth" (dict "annotations" $hook)) | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{ include "kvstore.podLabels" (list . "auth") }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      serviceAccountName: {{ include "kvstore.name" . }}
      {{- include "kvstore.pod" . | nindent 6 }}
      containers:
        - name: auth
          {{- include "kvstore.container" . | nindent 10 }}
          command: [python3, -c, {{ .Files.Get "files/enable_auth.py" | toJson }}]
          args:
            - {{ include "kvstore.endpoint" . }}
            - /etc/kvstore/root/password
            - /etc/kvstore/client/ca.crt
            {{- if $auth.certificateSecret }}
            - /etc/kvstore/auth/tls.crt
            - /etc/kvstore/auth/tls.key
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: root, mountPath: /etc/kvstore/root, readOnly: true}
            - {name: ca, mountPath: /etc/kvstore/client, readOnly: true}
            {{- if $auth.certificateSecret }}
            - {name: certificate, mountPath: /etc/kvstore/auth, readOnly: true}
            {{- end }}
      volumes:
        - {{ include "kvstore.rootVolume" . | fromYaml | toJson }}
        - name: ca
          secret:
            secretName: {{ include "kvstore.tlsSecret" (list . "client") }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- with $auth.certificateSecret }}
        - name: certificate
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
{{- end }}
