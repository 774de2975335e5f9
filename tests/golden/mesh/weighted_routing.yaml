# 90% of requests go to v1 and 10% to v2.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts:
  - payment
  http:
  - route:
    - destination:
        host: payment
        subset: v1
      weight: 90
    - destination:
        host: payment
        subset: v2
      weight: 10
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  subsets:
  - name: v1
    labels: {version: v1}
  - name: v2
    labels: {version: v2}

# expected
order:
  listener outbound|8080|payment.shop:
    filter_chains:
      - filter_chain_match: null
  routes outbound|8080|payment.shop:
    virtual_hosts:
      - routes:
          - route:
              weighted_clusters:
                clusters:
                  - name: outbound|8080|v1|payment.shop
                    weight: 90
                  - name: outbound|8080|v2|payment.shop
                    weight: 10
              cluster: null
  cluster outbound|8080|v1|payment.shop:
    name: outbound|8080|v1|payment.shop
    eds_cluster_config:
      service_name: outbound|8080|v1|payment.shop
    alt_stat_name: payment/shop|8080|v1
    transport_socket_matches:
      - transport_socket:
          typed_config:
            sni: outbound_.8080_.v1_.payment.shop
  endpoints outbound|8080|v1|payment.shop:
    endpoints:
      - eu/a 10.0.16.1:8080, priority 0, weight 1
      - eu/b 10.0.16.2:8080, priority 0, weight 1
  cluster outbound|8080|v2|payment.shop:
    name: outbound|8080|v2|payment.shop
    eds_cluster_config:
      service_name: outbound|8080|v2|payment.shop
    alt_stat_name: payment/shop|8080|v2
    transport_socket_matches:
      - transport_socket:
          typed_config:
            sni: outbound_.8080_.v2_.payment.shop
  endpoints outbound|8080|v2|payment.shop:
    endpoints:
      - asia/a 10.0.16.4:8080, priority 0, weight 1
      - us/a 10.0.16.3:8080, priority 0, weight 1
