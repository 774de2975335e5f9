apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata:
  name: strict
spec:
  mtls: {mode: STRICT}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: only-order
spec:
  selector:
    matchLabels: {app: payment}
  rules:
  - from:
    - source: {principals: [cluster.local/ns/default/sa/order]}
    to:
    - operation: {methods: [GET], paths: ["/api/*"]}
