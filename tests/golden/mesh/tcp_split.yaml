# One TCP connection in five goes to another database.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: database
spec:
  hosts:
  - database
  tcp:
  - route:
    - destination:
        host: database
      weight: 80
    - destination:
        host: database-next
      weight: 20

# expected
order:
  listener outbound|5432|database.shop:
    filter_chains:
      - filters:
          - name: envoy.filters.network.set_filter_state
            typed_config:
              on_new_connection:
                - object_key: envoy.network.application_protocols
                  format_string:
                    text_format_source:
                      inline_string: kvstore-tcp,istio
              stat_prefix: null
              cluster: null
          - typed_config:
              weighted_clusters:
                clusters:
                  - name: outbound|5432||database.shop
                    weight: 80
                  - name: outbound|5432||database-next.shop
                    weight: 20
              cluster: null
  cluster outbound|5432||database-next.shop:
    name: outbound|5432||database-next.shop
    eds_cluster_config:
      service_name: outbound|5432||database-next.shop
    alt_stat_name: database-next/shop|5432
    transport_socket_matches:
      - transport_socket:
          typed_config:
            common_tls_context:
              combined_validation_context:
                default_validation_context:
                  match_typed_subject_alt_names:
                    - matcher:
                        exact: spiffe://cluster.local/ns/shop/sa/database-next
            sni: outbound_.5432_._.database-next.shop
  endpoints outbound|5432||database-next.shop:
    endpoints: []
