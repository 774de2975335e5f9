# Each caller has connection limits, and an instance is ejected after five consecutive errors.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  trafficPolicy:
    connectionPool:
      tcp:
        maxConnections: 100
        connectTimeout: 2s
      http:
        http1MaxPendingRequests: 50
        http2MaxRequests: 200
        maxRequestsPerConnection: 10
    outlierDetection:
      consecutive5xxErrors: 5
      interval: 5s
      baseEjectionTime: 30s
      maxEjectionPercent: 50

# expected
order:
  cluster outbound|8080||payment.shop:
    connect_timeout: 2s
    circuit_breakers:
      thresholds:
        - max_connections: 100
          max_pending_requests: 50
          max_requests: 200
    outlier_detection:
      consecutive_5xx: 5
      interval: 5s
      base_ejection_time: 30s
      max_ejection_percent: 50
      enforcing_consecutive_5xx: 100
      enforcing_success_rate: 0
      always_eject_one_host: true
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        common_http_protocol_options:
          max_requests_per_connection: 10
  endpoints outbound|8080||payment.shop:
    endpoints:
      - eu/a 10.0.16.1:8080, priority 0, weight 1
      - eu/b 10.0.16.2:8080, priority 1, weight 1
      - asia/a 10.0.16.4:8080, priority 2, weight 1
      - us/a 10.0.16.3:8080, priority 2, weight 1
