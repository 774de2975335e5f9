# When `eu` has no healthy instances, its callers fail over to `us` first.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  trafficPolicy:
    loadBalancer:
      localityLbSetting:
        failover:
        - from: eu
          to: us
    outlierDetection:
      consecutive5xxErrors: 5

# expected
order:
  cluster outbound|8080||payment.shop:
    outlier_detection:
      consecutive_5xx: 5
      interval: 10s
      base_ejection_time: 30s
      max_ejection_percent: 10
      enforcing_consecutive_5xx: 100
      enforcing_success_rate: 0
      always_eject_one_host: true
  endpoints outbound|8080||payment.shop:
    endpoints:
      - eu/a 10.0.16.1:8080, priority 0, weight 1
      - eu/b 10.0.16.2:8080, priority 1, weight 1
      - us/a 10.0.16.3:8080, priority 2, weight 1
      - asia/a 10.0.16.4:8080, priority 3, weight 1
