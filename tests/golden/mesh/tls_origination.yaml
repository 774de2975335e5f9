# The application sends plain HTTP to its sidecar, which originates TLS.
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata:
  name: api
spec:
  hosts:
  - api.example.com
  ports:
  - number: 80
    name: http
    protocol: HTTP
    targetPort: 443
  resolution: DNS
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: api
spec:
  host: api.example.com
  trafficPolicy:
    tls:
      mode: SIMPLE

# expected
order:
  listener outbound|80|api.example.com:
    filter_chains:
      - filter_chain_match: null
    listener_filters: null
    listener_filters_timeout: null
    continue_on_listener_filters_timeout: null
  cluster outbound|80||api.example.com:
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        common_tls_context:
          tls_params:
            tls_minimum_protocol_version: TLSv1_2
          validation_context:
            trusted_ca:
              filename: /etc/ssl/certs/ca-certificates.crt
          alpn_protocols:
            - http/1.1
    load_assignment:
      endpoints:
        - lb_endpoints:
            - endpoint:
                address:
                  socket_address:
                    port_value: 443
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        upstream_http_protocol_options:
          auto_sni: true
          auto_san_validation: true
        explicit_http_config:
          http_protocol_options: {}
        use_downstream_protocol_config: null
