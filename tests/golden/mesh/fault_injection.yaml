# One request in ten is delayed by 2 seconds, and one in a thousand is aborted.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts:
  - payment
  http:
  - fault:
      delay:
        fixedDelay: 2s
        percentage:
          value: 10
      abort:
        httpStatus: 503
        percentage:
          value: 0.1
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
              envoy.filters.http.fault:
                delay:
                  fixed_delay: 2s
                  percentage:
                    numerator: 100000
                    denominator: MILLION
                abort:
                  http_status: 503
                  percentage:
                    numerator: 1000
                    denominator: MILLION
