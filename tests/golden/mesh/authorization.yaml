# `order` may access paths under /api/. Paths under /admin are denied to everyone.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: allow-order
spec:
  selector:
    matchLabels:
      app: payment
  rules:
  - from:
    - source:
        principals: [cluster.local/ns/shop/sa/order]
    to:
    - operation:
        methods: [GET, POST]
        paths: [/api/*]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: deny-admin
spec:
  action: DENY
  rules:
  - to:
    - operation:
        paths: [/admin*]

# expected
payment:
  listener inbound|8080:
    filter_chains:
      - filters:
          - typed_config:
              merge_slashes: true
              path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD
      - filters:
          - name: envoy.filters.network.http_connection_manager
            typed_config:
              rds:
                config_source:
                  ads: {}
                  resource_api_version: V3
                route_config_name: inbound|8080
              http_filters:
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
                - name: access.audit
                  typed_config: {}
                - name: access.deny
                  typed_config: {}
                - name: access.allow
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
                - typed_config:
                    log_format:
                      json_format:
                        host: '%REQ(:AUTHORITY):512%'
                        method: '%REQ(:METHOD):32%'
                        path: '%PATH(NQ:PATH):4096%'
              forward_client_cert_details: SANITIZE_SET
              set_current_client_cert_details:
                uri: true
              upgrade_configs:
                - upgrade_type: websocket
              stream_idle_timeout: 0s
              max_request_headers_kb: 1024
              normalize_path: true
              merge_slashes: true
              server_header_transformation: PASS_THROUGH
              path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD
              cluster: null
              upstream_connect_mode: null
              max_early_data_bytes: null
  routes inbound|8080:
    typed_per_filter_config:
      access.allow:
        rbac:
          rules:
            policies:
              ns[shop]-policy[allow-order]-rule[0]:
                permissions:
                  - and_rules:
                      rules:
                        - or_rules:
                            rules:
                              - header:
                                  name: :method
                                  string_match:
                                    exact: GET
                              - header:
                                  name: :method
                                  string_match:
                                    exact: POST
                        - url_path:
                            path:
                              prefix: /api/
                principals:
                  - authenticated:
                      principal_name:
                        exact: spiffe://cluster.local/ns/shop/sa/order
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
                          regex: (?i).*((/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*|((([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))api(/|;[^/]*/|(;[^/]*)?(%2f|%5c))|/api(;[^/]*/|(;[^/]*)?(%2f|%5c))).*|(([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))admin.*
                principals:
                  - any: true
              ns[shop]-policy[deny-admin]-rule[0]:
                permissions:
                  - url_path:
                      path:
                        prefix: /admin
                principals:
                  - any: true
