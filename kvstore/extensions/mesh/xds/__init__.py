"""The xDS control plane, which serves registry and mesh configuration to Envoy proxies and
proxyless gRPC clients."""
