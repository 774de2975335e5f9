# Consistent hashing by cookie. A client without the cookie gets one with a TTL of 1 hour.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  trafficPolicy:
    loadBalancer:
      consistentHash:
        httpCookie:
          name: customer
          ttl: 3600s

# expected
order:
  routes outbound|8080|payment.shop:
    virtual_hosts:
      - routes:
          - route:
              retry_policy:
                retry_host_predicate: null
                host_selection_retry_max_attempts: null
              hash_policy:
                - cookie:
                    name: customer
                    ttl: 3600s
  cluster outbound|8080||payment.shop:
    lb_policy: RING_HASH
    ring_hash_lb_config:
      minimum_ring_size: '1024'
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        hash_policy:
          - cookie:
              name: customer
              ttl: 3600s
