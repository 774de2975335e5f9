# All services in the namespace require mutual TLS. Callers need no configuration.
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata:
  name: default
spec:
  mtls:
    mode: STRICT

# expected
payment:
  listener inbound|8080:
    filter_chains:
      - removed: plain-http
      - removed: plain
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
