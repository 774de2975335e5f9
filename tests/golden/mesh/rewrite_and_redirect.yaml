# The /api/ prefix is stripped, /old is redirected, and /health gets a direct response.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts:
  - payment
  http:
  - match:
    - uri:
        prefix: /api/
    rewrite:
      uri: /
      authority: pay.internal
    route:
    - destination:
        host: payment
  - match:
    - uri:
        exact: /old
    redirect:
      uri: /new
      redirectCode: 308
  - match:
    - uri:
        exact: /health
    directResponse:
      status: 200
      body:
        string: fine
  - match:
    - uri:
        regex: /u/[^/]+/.*
    rewrite:
      uriRegexRewrite:
        match: ^/u/([^/]+)(/.*)$
        rewrite: \2/\1
    headers:
      request:
        set: {x-from: order}
        remove: [x-debug]
      response:
        add: {x-by: mesh}
    route:
    - destination:
        host: payment

# expected
order:
  listener outbound|8080|payment.shop:
    filter_chains:
      - filter_chain_match: null
  routes outbound|8080|payment.shop:
    virtual_hosts:
      - routes:
          - match:
              prefix: /api/
            route:
              prefix_rewrite: /
              host_rewrite_literal: pay.internal
              host_rewrite: null
          - match:
              path: /old
              prefix: null
            redirect:
              path_redirect: /new
              response_code: PERMANENT_REDIRECT
            route: null
          - match:
              path: /health
              prefix: null
            direct_response:
              status: 200
              body:
                inline_string: fine
            route: null
          - match:
              safe_regex:
                regex: /u/[^/]+/.*
              prefix: null
            route:
              regex_rewrite:
                pattern:
                  regex: ^/u/([^/]+)(/.*)$
                substitution: \2/\1
            request_headers_to_add:
              - header:
                  key: x-from
                  value: order
                append_action: OVERWRITE_IF_EXISTS_OR_ADD
            response_headers_to_add:
              - header:
                  key: x-by
                  value: mesh
            request_headers_to_remove:
              - x-debug
