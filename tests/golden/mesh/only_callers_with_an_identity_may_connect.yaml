# Mutual TLS is a must for all services of the namespace. Callers need no document.
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata:
  name: default
spec:
  mtls:
    mode: STRICT

# told
payment:
  listener inbound|8080:
    filter_chains:
      - gone: plain-http
      - gone: plain
  routes inbound|8080:
    typed_per_filter_config:
      access.deny:
        rbac:
          rules:
            action: DENY
            policies:
              plain:
                permissions:
                  - any: true
                principals:
                  - not_id:
                      header:
                        name: x-forwarded-client-cert
                        present_match: true
