# A subset's settings replace the host's, so the limit of 100 connections does not apply to v2.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  trafficPolicy:
    connectionPool:
      tcp:
        maxConnections: 100
    loadBalancer:
      simple: RANDOM
  subsets:
  - name: v2
    labels: {version: v2}
    trafficPolicy:
      connectionPool:
        http:
          maxRetries: 1
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts: [payment]
  http:
  - route:
    - destination:
        host: payment
        subset: v2

# expected
order:
  listener outbound|8080|payment.shop:
    filter_chains:
      - filter_chain_match: null
  routes outbound|8080|payment.shop:
    virtual_hosts:
      - routes:
          - route:
              cluster: outbound|8080|v2|payment.shop
  cluster outbound|8080|v2|payment.shop:
    name: outbound|8080|v2|payment.shop
    eds_cluster_config:
      service_name: outbound|8080|v2|payment.shop
    lb_policy: RANDOM
    circuit_breakers:
      thresholds:
        - max_retries: 1
    alt_stat_name: payment/shop|8080|v2
    transport_socket_matches:
      - transport_socket:
          typed_config:
            sni: outbound_.8080_.v2_.payment.shop
  endpoints outbound|8080|v2|payment.shop:
    endpoints:
      - asia/a 10.0.16.4:8080, priority 0, weight 1
      - us/a 10.0.16.3:8080, priority 0, weight 1
