# Pages from shop.example.com may read the responses.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts:
  - payment
  http:
  - corsPolicy:
      allowOrigins:
      - exact: https://shop.example.com
      allowMethods: [GET, POST]
      allowHeaders: [content-type]
      maxAge: 24h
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
          - typed_per_filter_config:
              envoy.filters.http.cors:
                allow_origin_string_match:
                  - exact: https://shop.example.com
                allow_methods: GET,POST
                allow_headers: content-type
                max_age: '86400'
                filter_enabled:
                  default_value:
                    numerator: 100
                forward_not_matching_preflights: true
