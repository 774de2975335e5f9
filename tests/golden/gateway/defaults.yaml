# With no resources applied, a gateway exposes every service under a default host name.

# expected
gateway:
  listener edge|8080:
    name: edge|8080
    address:
      socket_address:
        address: 0.0.0.0
        port_value: 8080
    traffic_direction: INBOUND
    default_filter_chain:
      filters:
        - name: envoy.filters.network.http_connection_manager
          typed_config:
            stat_prefix: edge|8080
            rds:
              config_source:
                ads: {}
                resource_api_version: V3
              route_config_name: edge|8080
            http_filters:
              - name: policy_headers
                typed_config:
                  default_source_code:
                    inline_string: "\nfunction envoy_on_request(handle)\n  local headers, context,\
                      \ forged = handle:headers(), handle:filterContext(), {}\n  local patterns, kept\
                      \ = context:get(\"patterns\"), context:get(\"kept\")\n  for name in pairs(headers)\
                      \ do\n    if name:sub(1, 1) ~= \":\" and not kept[name] then\n      for _, pattern\
                      \ in ipairs(patterns) do\n        if name:find(pattern) then forged[#forged\
                      \ + 1] = name end\n      end\n    end\n  end\n  for _, name in ipairs(forged)\
                      \ do headers:remove(name) end\nend\n"
                disabled: true
              - name: normalize_path
                typed_config:
                  extension_config:
                    name: normalize_path
                    typed_config:
                      default_source_code:
                        inline_string: "\nfunction envoy_on_request(handle)\n  local headers = handle:headers()\n\
                          \  local path, query = (headers:get(\":path\") or \"\"):match(\"^(/[^?]*)(.*)$\"\
                          )\n  if not path then return end\n  local segments, ends_with_dots = {},\
                          \ false\n  for each in path:gsub(\"%%2[Ff]\", \"/\"):gsub(\"%%5[Cc]\", \"\
                          /\"):gmatch(\"/([^/]*)\") do\n    ends_with_dots = each == \".\" or each\
                          \ == \"..\"\n    if each == \"..\" then\n      table.remove(segments)\n\
                          \    elseif each ~= \".\" then\n      segments[#segments + 1] = each\n \
                          \   end\n  end\n  path = \"/\" .. table.concat(segments, \"/\") .. (ends_with_dots\
                          \ and \"/\" or \"\")\n  headers:replace(\":path\", path:gsub(\"//+\", \"\
                          /\") .. query)\nend\n"
                  xds_matcher:
                    matcher_list:
                      matchers:
                        - predicate:
                            not_matcher:
                              single_predicate:
                                input:
                                  name: :path
                                  typed_config:
                                    header_name: :path
                                value_match:
                                  safe_regex:
                                    google_re2: {}
                                    regex: (?i)[^?]*(//|%2f|%5c).*
                          on_match:
                            action:
                              name: skip
                              typed_config: {}
                disabled: true
              - name: key_in_url
                typed_config:
                  default_source_code:
                    inline_string: (the script for keys in URLs)
                disabled: true
              - name: envoy.filters.http.grpc_web
                typed_config: {}
                disabled: true
              - name: envoy.filters.http.grpc_stats
                typed_config:
                  stats_for_all_methods: false
              - name: envoy.filters.http.cors
                typed_config: {}
              - name: envoy.filters.http.local_ratelimit
                typed_config:
                  stat_prefix: visitors
                disabled: true
              - name: authorizers
                typed_config:
                  extension_config:
                    name: authorizers
                    typed_config: {}
                  xds_matcher:
                    on_no_match:
                      action:
                        name: skip
                        typed_config: {}
                disabled: true
              - name: authorizers.1
                typed_config:
                  extension_config:
                    name: authorizers.1
                    typed_config: {}
                  xds_matcher:
                    on_no_match:
                      action:
                        name: skip
                        typed_config: {}
                disabled: true
              - name: authorizers.2
                typed_config:
                  extension_config:
                    name: authorizers.2
                    typed_config: {}
                  xds_matcher:
                    on_no_match:
                      action:
                        name: skip
                        typed_config: {}
                disabled: true
              - name: authorizers.3
                typed_config:
                  extension_config:
                    name: authorizers.3
                    typed_config: {}
                  xds_matcher:
                    on_no_match:
                      action:
                        name: skip
                        typed_config: {}
                disabled: true
              - name: tokens
                typed_config:
                  extension_config:
                    name: tokens
                    typed_config: {}
                  xds_matcher:
                    on_no_match:
                      action:
                        name: skip
                        typed_config: {}
                disabled: true
              - name: envoy.filters.http.lua
                typed_config:
                  default_source_code:
                    inline_string: (the script for busy keys)
                  clear_route_cache: false
              - name: envoy.filters.http.ext_authz
                typed_config:
                  grpc_service:
                    envoy_grpc:
                      cluster_name: discovery
                    timeout: 4s
                    retry_policy:
                      retry_back_off:
                        base_interval: 0.001s
                        max_interval: 1s
                      num_retries: 5
                      retry_on: connect-failure,refused-stream,reset,unavailable
                      retry_priority:
                        name: envoy.retry_priorities.previous_priorities
                        typed_config:
                          update_frequency: 1
                  status_on_error:
                    code: ServiceUnavailable
                  transport_api_version: V3
                  filter_enabled_metadata:
                    filter: kvstore.ahead
                    path:
                      - key: passes
                    value:
                      bool_match: true
                    invert: true
                  allowed_headers:
                    patterns:
                      - exact: x-api-key
                        ignore_case: true
              - name: access.audit
                typed_config: {}
              - name: access.deny
                typed_config: {}
              - name: access.allow
                typed_config: {}
              - name: body_limit
                typed_config:
                  extension_config:
                    name: body_limit
                    typed_config: {}
                  xds_matcher:
                    on_no_match:
                      action:
                        name: skip
                        typed_config: {}
                disabled: true
              - name: envoy.filters.http.fault
                typed_config: {}
              - name: repeating
                typed_config:
                  extension_config:
                    name: envoy.filters.http.header_mutation
                    typed_config:
                      mutations:
                        request_mutations:
                          - append:
                              header:
                                key: x-envoy-retry-on
                                value: reset
                              append_action: OVERWRITE_IF_EXISTS_OR_ADD
                  xds_matcher:
                    matcher_list:
                      matchers:
                        - predicate:
                            not_matcher:
                              single_predicate:
                                input:
                                  name: method
                                  typed_config:
                                    header_name: :method
                                value_match:
                                  safe_regex:
                                    google_re2: {}
                                    regex: GET|HEAD|OPTIONS|TRACE|PUT|DELETE
                          on_match:
                            action:
                              name: skip
                              typed_config: {}
              - name: envoy.filters.http.router
                typed_config: {}
            http_protocol_options:
              accept_http_10: true
              default_host_for_http_10: '8080'
              ignore_http_11_upgrade:
                - safe_regex:
                    regex: '[^Ww].*'
            drain_timeout: 300s
            access_log:
              - name: lasting
                filter:
                  log_type_filter:
                    types:
                      - DownstreamPeriodic
                      - TcpPeriodic
                typed_config:
                  log_format:
                    json_format:
                      caller: '%DOWNSTREAM_PEER_URI_SAN%'
                      certificate: '%DOWNSTREAM_PEER_FINGERPRINT_256%'
                      client: '%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%'
                      far: '%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%'
                      host: '%REQ(X-ENVOY-ORIGINAL-HOST?:AUTHORITY):512%'
                      lasting: edge|8080
                      method: '%REQ(:METHOD):32%'
                      near: '%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%'
                      path: '%PATH(NQ):4096%'
            use_remote_address: true
            forward_client_cert_details: SANITIZE_SET
            set_current_client_cert_details:
              subject: true
              dns: true
              uri: true
            upgrade_configs:
              - upgrade_type: websocket
            stream_idle_timeout: 3600s
            max_request_headers_kb: 60
            normalize_path: true
            server_header_transformation: PASS_THROUGH
            local_reply_config:
              mappers:
                - filter:
                    and_filter:
                      filters:
                        - response_flag_filter:
                            flags:
                              - UAEX
                        - status_code_filter:
                            comparison:
                              value:
                                default_value: 503
                                runtime_key: kvstore.not_counted
                        - metadata_filter:
                            matcher:
                              filter: envoy.filters.http.rbac
                              path:
                                - key: asked_shadow_effective_policy_id
                              value:
                                null_match: {}
                            match_if_key_not_found: true
                  body_format_override:
                    json_format:
                      do: retry after a short delay
                      error: not_counted
                      message: 'the API key could not be verified: the kvstore cluster is unavailable'
                    content_type: application/json
                  headers_to_add:
                    - header:
                        key: retry-after
                        value: '1'
                - filter:
                    and_filter:
                      filters:
                        - response_flag_filter:
                            flags:
                              - UH
                        - status_code_filter:
                            comparison:
                              value:
                                default_value: 503
                                runtime_key: kvstore.no_instance
                  body_format_override:
                    json_format:
                      do: retry after a short delay
                      error: no_instance
                      message: the service has no healthy instance
                    content_type: application/json
                  headers_to_add:
                    - header:
                        key: retry-after
                        value: '1'
                - filter:
                    and_filter:
                      filters:
                        - response_flag_filter:
                            flags:
                              - UF
                              - UC
                              - LR
                              - UR
                        - status_code_filter:
                            comparison:
                              value:
                                default_value: 503
                                runtime_key: kvstore.no_answer
                  body_format_override:
                    json_format:
                      do: retry after a short delay
                      error: no_answer
                      message: the connection to the service failed or was reset
                    content_type: application/json
                  headers_to_add:
                    - header:
                        key: retry-after
                        value: '1'
                - filter:
                    and_filter:
                      filters:
                        - response_flag_filter:
                            flags:
                              - UO
                        - status_code_filter:
                            comparison:
                              value:
                                default_value: 503
                                runtime_key: kvstore.too_busy
                  body_format_override:
                    json_format:
                      do: retry after a short delay
                      error: too_busy
                      message: the service has reached its limit of concurrent requests
                    content_type: application/json
                  headers_to_add:
                    - header:
                        key: retry-after
                        value: '1'
                - filter:
                    extension_filter:
                      name: envoy.access_loggers.extension_filters.cel
                      typed_config:
                        expression: response.code_details == "local_rate_limited"
                  body_format_override:
                    json_format:
                      do: retry later, or send an API key
                      error: too_often
                      message: rate limit exceeded for requests without an API key
                    content_type: application/json
                - filter:
                    extension_filter:
                      name: envoy.access_loggers.extension_filters.cel
                      typed_config:
                        expression: response.code_details == "request_payload_too_large"
                  body_format_override:
                    json_format:
                      do: send a smaller request body
                      error: too_large
                      message: the request body exceeds the size limit
                    content_type: application/json
                - filter:
                    and_filter:
                      filters:
                        - response_flag_filter:
                            flags:
                              - UT
                        - status_code_filter:
                            comparison:
                              value:
                                default_value: 504
                                runtime_key: kvstore.too_late
                  body_format_override:
                    json_format:
                      do: retry after a short delay
                      error: too_late
                      message: the request to the service timed out
                    content_type: application/json
                  headers_to_add:
                    - header:
                        key: retry-after
                        value: '1'
                - filter:
                    and_filter:
                      filters:
                        - response_flag_filter:
                            flags:
                              - NR
                        - status_code_filter:
                            comparison:
                              value:
                                default_value: 404
                                runtime_key: kvstore.no_route
                  body_format_override:
                    json_format:
                      do: check the path, the method and the headers
                      error: no_route
                      message: no route of this host matches the request
                    content_type: application/json
            request_headers_timeout: 60s
            strip_trailing_host_dot: true
            early_header_mutation_extensions:
              - name: envoy.http.early_header_mutation.header_mutation
                typed_config:
                  mutations:
                    - remove_on_match:
                        key_matcher:
                          safe_regex:
                            regex: x[^-a-z0-9](forwarded|envoy)[^a-z0-9].*|x-(forwarded|envoy)(-.*)?[^-a-z0-9].*|x[^-a-z0-9]api[^a-z0-9](client|plan)|x-api[^-a-z0-9](client|plan)|x[^a-z0-9]api[^a-z0-9](client|plan)|x-envoy-.*
            access_log_options:
              access_log_flush_interval: 10s
  routes edge|8080:
    name: edge|8080
    virtual_hosts:
      - name: unknown
        domains:
          - '*'
        routes:
          - match:
              prefix: /
            direct_response:
              status: 404
              body_format:
                json_format:
                  do: create a VirtualService for the host; for NAME.lb.kvstore.local, start the gateway
                    with `--publish NAME`, or use the service's own host if it has one
                  error: unknown_host
                  message: this gateway has no route for host %REQ(:AUTHORITY)%
                content_type: application/json
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: unknown_host
      - name: shop/payment
        domains:
          - payment.lb.kvstore.local
          - payment.shop.lb.kvstore.local
        routes:
          - match:
              prefix: /
              grpc: {}
            route:
              cluster: grpc|80||payment.shop
              timeout: 0s
            name: default
          - match:
              prefix: /
            route:
              cluster: outbound|80||payment.shop
              timeout: 0s
            name: default
        request_headers_to_remove:
          - x-api-key
        typed_per_filter_config:
          envoy.filters.http.ext_authz:
            check_settings:
              context_extensions:
                route: default
                service: shop/payment
        retry_policy:
          retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
          num_retries: 2
          retry_host_predicate:
            - name: envoy.retry_host_predicates.previous_hosts
              typed_config: {}
          host_selection_retry_max_attempts: '5'
    validate_clusters: false
    max_direct_response_body_size_bytes: 1048576
    ignore_port_in_host_matching: true
    typed_per_filter_config:
      tokens:
        disabled: true
  cluster outbound|80||payment.shop:
    name: outbound|80||payment.shop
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
        explicit_http_config:
          http_protocol_options: {}
  endpoints outbound|8080||payment.shop:
    endpoints:
      - eu/a 10.0.16.1:8080, priority 0, weight 2
      - eu/a 10.0.16.2:8080, priority 0, weight 2
  cluster grpc|80||payment.shop:
    name: grpc|80||payment.shop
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
        explicit_http_config:
          http2_protocol_options: {}
