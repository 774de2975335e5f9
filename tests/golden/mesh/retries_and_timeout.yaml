# Up to three retries of 2 seconds each, within an overall timeout of 5 seconds.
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
    timeout: 5s
    retries:
      attempts: 3
      perTryTimeout: 2s
      retryOn: 5xx,503
      backoff: 100ms

# expected
order:
  listener outbound|8080|payment.shop:
    filter_chains:
      - filter_chain_match: null
  routes outbound|8080|payment.shop:
    virtual_hosts:
      - routes:
          - route:
              timeout: 5s
              retry_policy:
                retry_on: 5xx,retriable-status-codes
                num_retries: 3
                per_try_timeout: 2s
                retriable_status_codes:
                  - 503
                retry_back_off:
                  base_interval: 0.100s
