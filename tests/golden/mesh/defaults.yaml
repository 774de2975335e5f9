# `order` calls `payment` with no mesh resources applied.

# expected
order:
  listener outbound|8080|payment.shop:
    name: outbound|8080|payment.shop
    address:
      socket_address:
        address: 127.1.0.1
        port_value: 8080
    filter_chains:
      - filter_chain_match:
          application_protocols:
            - http/1.0
            - http/1.1
            - h2c
        filters:
          - name: envoy.filters.network.http_connection_manager
            typed_config:
              stat_prefix: outbound|8080|payment/shop
              rds:
                config_source:
                  ads: {}
                  resource_api_version: V3
                route_config_name: outbound|8080|payment.shop
              http_filters:
                - name: envoy.filters.http.grpc_web
                  typed_config: {}
                  disabled: true
                - name: envoy.filters.http.grpc_stats
                  typed_config:
                    stats_for_all_methods: false
                - name: envoy.filters.http.fault
                  typed_config: {}
                - name: envoy.filters.http.cors
                  typed_config: {}
                - name: envoy.filters.http.router
                  typed_config: {}
              http_protocol_options:
                accept_http_10: true
                default_host_for_http_10: payment.shop
                ignore_http_11_upgrade:
                  - safe_regex:
                      regex: '[^Ww].*'
              drain_timeout: 300s
              upgrade_configs:
                - upgrade_type: websocket
              stream_idle_timeout: 0s
              max_request_headers_kb: 1024
              normalize_path: true
              server_header_transformation: PASS_THROUGH
      - filters:
          - name: envoy.filters.network.set_filter_state
            typed_config:
              on_new_connection:
                - object_key: envoy.network.application_protocols
                  format_string:
                    text_format_source:
                      inline_string: kvstore-tcp,istio
          - name: envoy.filters.network.tcp_proxy
            typed_config:
              stat_prefix: outbound|8080|payment/shop
              cluster: outbound|8080||payment.shop
    listener_filters:
      - name: envoy.filters.listener.http_inspector
        typed_config: {}
    listener_filters_timeout: 3600s
    traffic_direction: OUTBOUND
    continue_on_listener_filters_timeout: true
  routes outbound|8080|payment.shop:
    name: outbound|8080|payment.shop
    virtual_hosts:
      - name: payment.shop:8080
        domains:
          - '*'
        routes:
          - match:
              prefix: /
            route:
              cluster: outbound|8080||payment.shop
              timeout: 0s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
              host_rewrite: '%CEL(request.host.startsWith(''127.'') || request.host.startsWith(''payment.mesh.'')
                || request.host.startsWith(''payment.shop.mesh.'') ? ''payment.shop:8080'' : request.host)%'
            decorator:
              operation: payment.shop:8080/*
              propagate: false
            name: default
    validate_clusters: false
    max_direct_response_body_size_bytes: 1048576
  cluster outbound|8080||payment.shop:
    name: outbound|8080||payment.shop
    type: EDS
    eds_cluster_config:
      eds_config:
        ads: {}
        resource_api_version: V3
      service_name: outbound|8080||payment.shop
    connect_timeout: 10s
    lb_policy: LEAST_REQUEST
    circuit_breakers:
      thresholds:
        - max_connections: 4294967295
          max_pending_requests: 4294967295
          max_requests: 4294967295
          max_retries: 4294967295
          track_remaining: true
    common_lb_config:
      healthy_panic_threshold: {}
    alt_stat_name: payment/shop|8080
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        use_downstream_protocol_config:
          http_protocol_options: {}
          http2_protocol_options: {}
    transport_socket_matches:
      - name: mutual-tls
        match:
          tlsMode: istio
        transport_socket:
          name: envoy.transport_sockets.tls
          typed_config:
            common_tls_context:
              tls_params:
                tls_minimum_protocol_version: TLSv1_2
              alpn_protocols:
                - istio
              tls_certificate_sds_secret_configs:
                - name: default
                  sds_config:
                    resource_api_version: V3
                    path_config_source:
                      path: /id/default.json
              combined_validation_context:
                default_validation_context:
                  match_typed_subject_alt_names:
                    - san_type: URI
                      matcher:
                        exact: spiffe://cluster.local/ns/shop/sa/payment
                validation_context_sds_secret_config:
                  name: ROOTCA
                  sds_config:
                    resource_api_version: V3
                    path_config_source:
                      path: /id/ROOTCA.json
            sni: outbound_.8080_._.payment.shop
      - name: plain
        match: {}
        transport_socket:
          name: envoy.transport_sockets.raw_buffer
          typed_config: {}
  endpoints outbound|8080||payment.shop:
    endpoints:
      - asia/a 10.0.16.4:8080, priority 0, weight 1
      - eu/a 10.0.16.1:8080, priority 0, weight 1
      - eu/b 10.0.16.2:8080, priority 0, weight 1
      - us/a 10.0.16.3:8080, priority 0, weight 1
