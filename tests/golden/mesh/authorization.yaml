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
                          regex: (?i).*((/|%2f|%5c)(\.|%2e){1,2}([/\\;?]|%2f|%5c|$)|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])).*|((((([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))api(/|;[^/]*/|(;[^/]*)?(%2f|%5c))|/api(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/api/(((;[^/]*)?(/|%2f|%5c))+))(|;[^/]*)|/api/(;[^/]*))|((([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))api(/|;[^/]*/|(;[^/]*)?(%2f|%5c))|/api(;[^/]*/|(;[^/]*)?(%2f|%5c))).*|((([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))api(|;[^/]*)|/api(;[^/]*))|(([^\s\S](/|;[^/]*/|(;[^/]*)?(%2f|%5c))|(;[^/]*/|(;[^/]*)?(%2f|%5c)))(|((;[^/]*)?(/|%2f|%5c))+)|/(((;[^/]*)?(/|%2f|%5c))+))admin.*
                principals:
                  - any: true
              ns[shop]-policy[deny-admin]-rule[0]:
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
                  - any: true
