{{- if .Values.agent.enabled }}
{{- $agent := .Values.agent }}
{{- $name := printf "%s-agent" (include "kvstore.name" .) }}
{{- /* Roles outside the release's namespace include it in their names, so that releases do not collide. */}}
{{- $role := printf "%s:%s" .Release.Namespace $name }}
{{- $subject := dict "kind" "ServiceAccount" "name" $name "namespace" .Release.Namespace }}
{{- $hasGeneratedUser := and .Values.auth.enabled (not $agent.tokenSecret) }}
{{- $user := dict "name" "KVSTORE_USER" "valueFrom" (dict "secretKeyRef" (dict "name" (include "kvstore.passwordsSecret" .) "key" "agent")) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "kvstore.metadata" (list . "-agent") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $role }}
  {{- include "kvstore.labelsAndAnnotations" (list $ dict) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [services, pods]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ quote $role }}
  {{- include "kvstore.labelsAndAnnotations" (list $ dict) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
subjects: [{{ toJson $subject }}]
{{- $namespaces := list }}
{{- range $agent.publish }}
{{- $namespaces = splitList "/" . | first | append $namespaces }}
{{- end }}
{{- range uniq $namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ quote $role }}
  namespace: {{ quote . }}
  {{- include "kvstore.labelsAndAnnotations" (list $ dict) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [create, update, delete]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ quote $role }}
  namespace: {{ quote . }}
  {{- include "kvstore.labelsAndAnnotations" (list $ dict) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $role }}}
subjects: [{{ toJson $subject }}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvstore.metadata" (list . "-agent") | nindent 2 }}
spec:
  replicas: {{ $agent.replicas }}
  selector:
    matchLabels:
      {{- include "kvstore.selector" (list . "agent") | nindent 6 }}
  template:
    metadata:
      labels: {{ include "kvstore.podLabels" (list . "agent") }}
      # Restarts the agents when authentication is enabled later, so that they get their user.
      annotations: {kvstore/authentication: {{ toString .Values.auth.enabled | quote }}}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "kvstore.pod" . | nindent 6 }}
      {{- include "kvstore.placement" (list . "agent") | nindent 6 }}
      {{- if $hasGeneratedUser }}
      # Only this container can read root's password.
      initContainers:
        - name: add-user
          {{- include "kvstore.container" . | nindent 10 }}
          command: [python3, -c, {{ .Files.Get "files/add_agent_user.py" | toJson }}]
          args:
            - {{ include "kvstore.endpoint" . }}
            - /etc/kvstore/root/password
            - /etc/kvstore/client/ca.crt
            {{- if $agent.certificateSecret }}
            - /etc/kvstore/agent/tls.crt
            - /etc/kvstore/agent/tls.key
            {{- end }}
          env: [{{ toJson $user }}]
          resources: {{ toJson $agent.resources }}
          volumeMounts:
            - {name: root, mountPath: /etc/kvstore/root, readOnly: true}
            - {name: ca, mountPath: /etc/kvstore/client, readOnly: true}
            {{- if $agent.certificateSecret }}
            - {name: certificate, mountPath: /etc/kvstore/agent, readOnly: true}
            {{- end }}
      {{- end }}
      containers:
        - name: agent
          {{- include "kvstore.container" . | nindent 10 }}
          args:
            - agent
            - kubernetes
            - --endpoints={{ include "kvstore.endpoint" . }}
            - --cacert=/etc/kvstore/client/ca.crt
            {{- if $agent.certificateSecret }}
            - --cert=/etc/kvstore/agent/tls.crt
            - --key=/etc/kvstore/agent/tls.key
            {{- end }}
            - {{ printf "--cluster=%s" $agent.cluster | quote }}
            {{- range $agent.register }}
            - --register={{ . }}
            {{- end }}
            {{- if $agent.onlyLabeled }}
            - --only-labeled
            {{- end }}
            {{- range $agent.publish }}
            - {{ printf "--publish=%s" . | quote }}
            {{- end }}
            {{- range $agent.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- if $hasGeneratedUser }}
          env: [{{ toJson $user }}]
          {{- else if $agent.tokenSecret }}
          env:
            - name: KVSTORE_TOKEN
              valueFrom: {secretKeyRef: {name: {{ quote $agent.tokenSecret }}, key: token}}
          {{- end }}
          resources: {{ toJson $agent.resources }}
          volumeMounts:
            - {name: ca, mountPath: /etc/kvstore/client, readOnly: true}
            {{- if $agent.certificateSecret }}
            - {name: certificate, mountPath: /etc/kvstore/agent, readOnly: true}
            {{- end }}
      volumes:
        {{- if $hasGeneratedUser }}
        - {{ include "kvstore.rootVolume" . | fromYaml | toJson }}
        {{- end }}
        - name: ca
          secret:
            secretName: {{ include "kvstore.tlsSecret" (list . "client") }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- with $agent.certificateSecret }}
        - name: certificate
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
{{- end }}
