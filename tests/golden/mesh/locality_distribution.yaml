# Traffic from `eu` is split 80% to `eu` and 20% to `us`, regardless of proximity.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  trafficPolicy:
    loadBalancer:
      localityLbSetting:
        distribute:
        - from: eu/*
          to:
            eu/*: 80
            us/*: 20

# expected
order:
  cluster outbound|8080||payment.shop:
    common_lb_config:
      locality_weighted_lb_config: {}
  endpoints outbound|8080||payment.shop:
    endpoints:
      - eu/a 10.0.16.1:8080, priority 0, weight 400000
      - eu/b 10.0.16.2:8080, priority 0, weight 400000
      - us/a 10.0.16.3:8080, priority 0, weight 200000
