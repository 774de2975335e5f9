# One request in eight is mirrored to `cart`, whose response is ignored.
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
    mirror:
      host: cart
    mirrorPercentage:
      value: 12.5

# expected
order:
  listener outbound|8080|payment.shop:
    filter_chains:
      - filter_chain_match: null
  routes outbound|8080|payment.shop:
    virtual_hosts:
      - routes:
          - route:
              request_mirror_policies:
                - cluster: outbound|8080||cart.shop
                  runtime_fraction:
                    default_value:
                      numerator: 125000
                      denominator: MILLION
                  trace_sampled: false
  cluster outbound|8080||cart.shop:
    name: outbound|8080||cart.shop
    eds_cluster_config:
      service_name: outbound|8080||cart.shop
    alt_stat_name: cart/shop|8080
    transport_socket_matches:
      - transport_socket:
          typed_config:
            common_tls_context:
              combined_validation_context:
                default_validation_context:
                  match_typed_subject_alt_names:
                    - matcher:
                        exact: spiffe://cluster.local/ns/shop/sa/cart
            sni: outbound_.8080_._.cart.shop
  endpoints outbound|8080||cart.shop:
    endpoints:
      - eu/a 10.0.176.1:8080, priority 0, weight 1
