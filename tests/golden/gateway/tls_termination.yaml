apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {number: 80, name: http, protocol: HTTP}
    hosts: [shop.example.com]
    tls: {httpsRedirect: true}
  - port: {number: 443, name: https, protocol: HTTPS}
    hosts: [shop.example.com]
    tls: {mode: SIMPLE, serverCertificate: /etc/shop/cert.pem, privateKey: /etc/shop/key.pem}
  - port: {number: 20000, name: database, protocol: TCP}
    hosts: ["*"]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: shop
  annotations: {kvstore/open: health, kvstore/max-body: 10MB}
spec:
  hosts: [shop.example.com]
  gateways: [edge]
  http:
  - name: health
    match: [{uri: {exact: /health}}]
    directResponse: {status: 200}
  - name: canary
    match: [{headers: {cookie: {regex: ".*canary=1.*"}}}]
    route: [{destination: {host: payment, subset: v2}}]
  - route: [{destination: {host: payment, subset: v1}}]
    timeout: 5s
    corsPolicy: {allowOrigins: [{exact: "https://www.example.com"}]}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: payment}
spec:
  host: payment
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: database}
spec:
  hosts: ["*"]
  gateways: [edge]
  tcp:
  - match: [{port: 20000}]
    route: [{destination: {host: database}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: office}
spec:
  selector: {matchLabels: {app: gateway}}
  action: DENY
  rules:
  - from: [{source: {notIpBlocks: [10.0.0.0/8]}}]
    to: [{operation: {paths: ["/admin*"]}}]

# expected
gateway:
  routes edge|8080:
    virtual_hosts:
      - name: shop.example.com
        domains:
          - shop.example.com
        routes:
          - match:
              prefix: /
              headers:
                - name: :authority
                  string_match:
                    safe_regex:
                      regex: .*:[0-9]+
            redirect:
              https_redirect: true
              port_redirect: 8443
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: https
          - match:
              prefix: /
            redirect:
              https_redirect: true
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: https
    typed_per_filter_config:
      access.deny:
        rbac:
          rules:
            action: DENY
            policies:
              ambiguous-path[0]:
                permissions:
                  - url_path:
                      path:
                        safe_regex:
                          regex: (?i).*((/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*|(([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))admin.*
                principals:
                  - any: true
              ns[shop]-policy[office]-rule[0]:
                permissions:
                  - or_rules:
                      rules:
                        - url_path:
                            path:
                              prefix: /admin
                        - url_path:
                            path:
                              safe_regex:
                                regex: (?:(?i)(?:(?:/|/?$)admin\C*))/?
                principals:
                  - not_id:
                      direct_remote_ip:
                        address_prefix: 10.0.0.0
                        prefix_len: 8
      normalize_path:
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
  listener edge|8443:
    filter_chains:
      - filter_chain_match:
          transport_protocol: tls
          server_names:
            - shop.example.com
        filters:
          - name: envoy.filters.network.http_connection_manager
            typed_config:
              stat_prefix: edge|8443|shop/edge|https
              rds:
                config_source:
                  ads: {}
                  resource_api_version: V3
                route_config_name: edge|8443|shop/edge|https
              http_filters:
                - name: policy_headers
                  typed_config:
                    default_source_code:
                      inline_string: "\nfunction envoy_on_request(handle)\n  local headers, context,\
                        \ forged = handle:headers(), handle:filterContext(), {}\n  local patterns,\
                        \ kept = context:get(\"patterns\"), context:get(\"kept\")\n  for name in pairs(headers)\
                        \ do\n    if name:sub(1, 1) ~= \":\" and not kept[name] then\n      for _,\
                        \ pattern in ipairs(patterns) do\n        if name:find(pattern) then forged[#forged\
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
                            \ false\n  for each in path:gsub(\"%%2[Ff]\", \"/\"):gsub(\"%%5[Cc]\"\
                            , \"/\"):gmatch(\"/([^/]*)\") do\n    ends_with_dots = each == \".\" or\
                            \ each == \"..\"\n    if each == \"..\" then\n      table.remove(segments)\n\
                            \    elseif each ~= \".\" then\n      segments[#segments + 1] = each\n\
                            \    end\n  end\n  path = \"/\" .. table.concat(segments, \"/\") .. (ends_with_dots\
                            \ and \"/\" or \"\")\n  headers:replace(\":path\", path:gsub(\"//+\",\
                            \ \"/\") .. query)\nend\n"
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
                default_host_for_http_10: https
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
                        lasting: edge|8443|shop/edge|https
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
        transport_socket:
          name: envoy.transport_sockets.tls
          typed_config:
            common_tls_context:
              tls_params:
                tls_minimum_protocol_version: TLSv1_2
              alpn_protocols:
                - h2
                - http/1.1
              tls_certificate_sds_secret_configs:
                - name: certificate|/etc/shop/cert.pem|/etc/shop/key.pem
                  sds_config:
                    ads: {}
                    resource_api_version: V3
    listener_filters:
      - name: envoy.filters.listener.tls_inspector
        typed_config: {}
  routes edge|8443|shop/edge|https:
    name: edge|8443|shop/edge|https
    virtual_hosts:
      - name: shop.example.com
        domains:
          - shop.example.com
        routes:
          - match:
              safe_regex:
                regex: (?i).*(//|%2f|%5c|(/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*
            direct_response:
              status: 403
              body_format:
                json_format:
                  do: spell the path as its route does, without dot segments, path parameters, repeated
                    slashes or unnecessary escapes, and send each header and parameter once
                  error: ambiguous_path
                  message: a backend could read this request as one for another route
                content_type: application/json
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
              normalize_path:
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
            name: ambiguous_path
          - match:
              safe_regex:
                regex: (?i).*((/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*|((((([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))health(/|;[^/]*/|(;[^/]*)?(%2f|%5c))|/health(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/health/(((;[^/]*)?(/|%2f|%5c))+))(|;[^/]*)|/health/(;[^/]*))|((([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))health(|;[^/]*)|/health(;[^/]*))
            direct_response:
              status: 403
              body_format:
                json_format:
                  do: spell the path as its route does, without dot segments, path parameters, repeated
                    slashes or unnecessary escapes, and send each header and parameter once
                  error: ambiguous_path
                  message: a backend could read this request as one for another route
                content_type: application/json
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: ambiguous_path
          - match:
              path: /health
            direct_response:
              status: 200
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: health
          - match:
              prefix: /
              headers:
                - name: cookie
                  string_match:
                    safe_regex:
                      regex: .*canary=1.*
              grpc: {}
            route:
              cluster: grpc|8080|v2|payment.shop
              timeout: 0s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
            request_headers_to_remove:
              - x-api-key
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                check_settings:
                  context_extensions:
                    route: canary
                    service: shop/payment
            name: canary
          - match:
              prefix: /
              headers:
                - name: cookie
                  string_match:
                    safe_regex:
                      regex: .*canary=1.*
                - name: content-length
                  range_match:
                    start: '10000001'
                    end: '9223372036854775807'
            direct_response:
              status: 413
              body_format:
                json_format:
                  do: send a smaller request body
                  error: too_large
                  message: the request has %REQ(CONTENT-LENGTH)% bytes; 10000000 are allowed
                content_type: application/json
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: too_large
          - match:
              prefix: /
              headers:
                - name: cookie
                  string_match:
                    safe_regex:
                      regex: .*canary=1.*
                - name: content-length
                  present_match: true
                  invert_match: true
                - name: upgrade
                  present_match: true
                  invert_match: true
            route:
              cluster: outbound|8080|v2|payment.shop
              timeout: 0s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
            request_headers_to_remove:
              - x-api-key
            typed_per_filter_config:
              body_limit:
                xds_matcher:
                  on_no_match:
                    action:
                      name: check
                      typed_config:
                        filter_chain:
                          typed_config:
                            - name: body_limit
                              typed_config:
                                type_url: type.googleapis.com/envoy.extensions.filters.http.body_size_limit.v3.BodySizeLimit
                                value:
                                  max_request_bytes: '10000000'
              envoy.filters.http.ext_authz:
                check_settings:
                  context_extensions:
                    route: canary
                    service: shop/payment
            name: canary
          - match:
              prefix: /
              headers:
                - name: cookie
                  string_match:
                    safe_regex:
                      regex: .*canary=1.*
            route:
              cluster: outbound|8080|v2|payment.shop
              timeout: 0s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
            request_headers_to_remove:
              - x-api-key
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                check_settings:
                  context_extensions:
                    route: canary
                    service: shop/payment
            name: canary
          - match:
              prefix: /
              grpc: {}
            route:
              cluster: grpc|8080|v1|payment.shop
              timeout: 5s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
            request_headers_to_remove:
              - x-api-key
            typed_per_filter_config:
              envoy.filters.http.cors:
                allow_origin_string_match:
                  - exact: https://www.example.com
                filter_enabled:
                  default_value:
                    numerator: 100
                forward_not_matching_preflights: true
              envoy.filters.http.ext_authz:
                check_settings:
                  context_extensions:
                    route: default
                    service: shop/payment
          - match:
              prefix: /
              headers:
                - name: content-length
                  range_match:
                    start: '10000001'
                    end: '9223372036854775807'
            direct_response:
              status: 413
              body_format:
                json_format:
                  do: send a smaller request body
                  error: too_large
                  message: the request has %REQ(CONTENT-LENGTH)% bytes; 10000000 are allowed
                content_type: application/json
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: too_large
          - match:
              prefix: /
              headers:
                - name: content-length
                  present_match: true
                  invert_match: true
                - name: upgrade
                  present_match: true
                  invert_match: true
            route:
              cluster: outbound|8080|v1|payment.shop
              timeout: 5s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
            request_headers_to_remove:
              - x-api-key
            typed_per_filter_config:
              body_limit:
                xds_matcher:
                  on_no_match:
                    action:
                      name: check
                      typed_config:
                        filter_chain:
                          typed_config:
                            - name: body_limit
                              typed_config:
                                type_url: type.googleapis.com/envoy.extensions.filters.http.body_size_limit.v3.BodySizeLimit
                                value:
                                  max_request_bytes: '10000000'
              envoy.filters.http.cors:
                allow_origin_string_match:
                  - exact: https://www.example.com
                filter_enabled:
                  default_value:
                    numerator: 100
                forward_not_matching_preflights: true
              envoy.filters.http.ext_authz:
                check_settings:
                  context_extensions:
                    route: default
                    service: shop/payment
          - match:
              prefix: /
            route:
              cluster: outbound|8080|v1|payment.shop
              timeout: 5s
              retry_policy:
                retry_on: connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes
                num_retries: 2
                retry_host_predicate:
                  - name: envoy.retry_host_predicates.previous_hosts
                    typed_config: {}
                host_selection_retry_max_attempts: '5'
            request_headers_to_remove:
              - x-api-key
            typed_per_filter_config:
              envoy.filters.http.cors:
                allow_origin_string_match:
                  - exact: https://www.example.com
                filter_enabled:
                  default_value:
                    numerator: 100
                forward_not_matching_preflights: true
              envoy.filters.http.ext_authz:
                check_settings:
                  context_extensions:
                    route: default
                    service: shop/payment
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
    validate_clusters: false
    max_direct_response_body_size_bytes: 1048576
    ignore_port_in_host_matching: true
    typed_per_filter_config:
      access.deny:
        rbac:
          rules:
            action: DENY
            policies:
              ambiguous-path[0]:
                permissions:
                  - url_path:
                      path:
                        safe_regex:
                          regex: (?i).*((/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*|(([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))admin.*
                principals:
                  - any: true
              ns[shop]-policy[office]-rule[0]:
                permissions:
                  - or_rules:
                      rules:
                        - url_path:
                            path:
                              prefix: /admin
                        - url_path:
                            path:
                              safe_regex:
                                regex: (?:(?i)(?:(?:/|/?$)admin\C*))/?
                principals:
                  - not_id:
                      direct_remote_ip:
                        address_prefix: 10.0.0.0
                        prefix_len: 8
      body_limit:
        xds_matcher:
          on_no_match:
            action:
              name: check
              typed_config: {}
      normalize_path:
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
      tokens:
        disabled: true
  cluster outbound|8080|v2|payment.shop:
    name: outbound|8080|v2|payment.shop
    type: EDS
    eds_cluster_config:
      eds_config:
        ads: {}
        resource_api_version: V3
      service_name: outbound|8080|v2|payment.shop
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
    alt_stat_name: payment/shop|8080|v2
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        explicit_http_config:
          http_protocol_options: {}
  endpoints outbound|8080|v2|payment.shop:
    endpoints:
      - eu/a 10.0.16.2:8080, priority 0, weight 1
  cluster outbound|8080|v1|payment.shop:
    name: outbound|8080|v1|payment.shop
    type: EDS
    eds_cluster_config:
      eds_config:
        ads: {}
        resource_api_version: V3
      service_name: outbound|8080|v1|payment.shop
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
    alt_stat_name: payment/shop|8080|v1
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        explicit_http_config:
          http_protocol_options: {}
  endpoints outbound|8080|v1|payment.shop:
    endpoints:
      - eu/a 10.0.16.1:8080, priority 0, weight 1
  cluster grpc|8080|v2|payment.shop:
    name: grpc|8080|v2|payment.shop
    type: EDS
    eds_cluster_config:
      eds_config:
        ads: {}
        resource_api_version: V3
      service_name: outbound|8080|v2|payment.shop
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
    alt_stat_name: payment/shop|8080|v2
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        explicit_http_config:
          http2_protocol_options: {}
  cluster grpc|8080|v1|payment.shop:
    name: grpc|8080|v1|payment.shop
    type: EDS
    eds_cluster_config:
      eds_config:
        ads: {}
        resource_api_version: V3
      service_name: outbound|8080|v1|payment.shop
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
    alt_stat_name: payment/shop|8080|v1
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        explicit_http_config:
          http2_protocol_options: {}
  routes edge|8443:
    virtual_hosts:
      - name: misdirected
        domains:
          - shop.example.com
        routes:
          - match:
              prefix: /
            direct_response:
              status: 421
              body_format:
                json_format:
                  do: open a new TLS connection with this host as the server name (SNI)
                  error: misdirected
                  message: '%REQ(:AUTHORITY)% is not served on this connection'
                content_type: application/json
            typed_per_filter_config:
              envoy.filters.http.ext_authz:
                disabled: true
              envoy.filters.http.lua:
                disabled: true
            name: misdirected
    typed_per_filter_config:
      access.deny:
        rbac:
          rules:
            action: DENY
            policies:
              ambiguous-path[0]:
                permissions:
                  - url_path:
                      path:
                        safe_regex:
                          regex: (?i).*((/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*|(([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))admin.*
                principals:
                  - any: true
              ns[shop]-policy[office]-rule[0]:
                permissions:
                  - or_rules:
                      rules:
                        - url_path:
                            path:
                              prefix: /admin
                        - url_path:
                            path:
                              safe_regex:
                                regex: (?:(?i)(?:(?:/|/?$)admin\C*))/?
                principals:
                  - not_id:
                      direct_remote_ip:
                        address_prefix: 10.0.0.0
                        prefix_len: 8
      normalize_path:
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
  listener edge|20000:
    name: edge|20000
    address:
      socket_address:
        address: 0.0.0.0
        port_value: 20000
    filter_chains:
      - filter_chain_match:
          source_prefix_ranges:
            - address_prefix: 0.0.0.0
              prefix_len: 1
            - address_prefix: 128.0.0.0
              prefix_len: 1
            - address_prefix: '8000::'
              prefix_len: 1
            - address_prefix: '::'
              prefix_len: 1
        filters:
          - name: envoy.filters.network.rbac
            typed_config:
              rules:
                action: DENY
                policies:
                  ns[shop]-policy[office]-rule[0]:
                    permissions:
                      - any: true
                    principals:
                      - not_id:
                          direct_remote_ip:
                            address_prefix: 10.0.0.0
                            prefix_len: 8
              stat_prefix: deny_
          - name: envoy.filters.network.tcp_proxy
            typed_config:
              stat_prefix: denied
              cluster: nowhere
              upstream_connect_mode: ON_DOWNSTREAM_TLS_HANDSHAKE
              max_early_data_bytes: 65536
      - filter_chain_match:
          source_prefix_ranges:
            - address_prefix: 10.0.0.0
              prefix_len: 8
        filters:
          - name: envoy.filters.network.rbac
            typed_config:
              rules:
                action: DENY
                policies:
                  ns[shop]-policy[office]-rule[0]:
                    permissions:
                      - any: true
                    principals:
                      - not_id:
                          direct_remote_ip:
                            address_prefix: 10.0.0.0
                            prefix_len: 8
              stat_prefix: deny_
          - name: envoy.filters.network.tcp_proxy
            typed_config:
              stat_prefix: edge|20000
              cluster: outbound|5432||database.shop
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
                        lasting: edge|20000
                        near: '%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%'
              access_log_options:
                access_log_flush_interval: 10s
    traffic_direction: INBOUND
    default_filter_chain:
      filters:
        - name: envoy.filters.network.rbac
          typed_config:
            rules:
              action: DENY
              policies:
                ns[shop]-policy[office]-rule[0]:
                  permissions:
                    - any: true
                  principals:
                    - not_id:
                        direct_remote_ip:
                          address_prefix: 10.0.0.0
                          prefix_len: 8
            stat_prefix: deny_
        - name: envoy.filters.network.tcp_proxy
          typed_config:
            stat_prefix: edge|20000
            cluster: outbound|5432||database.shop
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
                      lasting: edge|20000
                      near: '%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%'
            access_log_options:
              access_log_flush_interval: 10s
            upstream_connect_mode: ON_DOWNSTREAM_DATA
            max_early_data_bytes: 65536
  cluster outbound|5432||database.shop:
    name: outbound|5432||database.shop
    type: EDS
    eds_cluster_config:
      eds_config:
        ads: {}
        resource_api_version: V3
      service_name: outbound|5432||database.shop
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
    alt_stat_name: database/shop|5432
  endpoints outbound|5432||database.shop:
    endpoints:
      - eu/a 10.0.71.1:5432, priority 0, weight 1
