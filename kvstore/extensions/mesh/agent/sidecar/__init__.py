"""The sidecar: an Envoy next to an application, configured by the cluster."""
