"""xDS resources for proxyless gRPC clients and servers, where they differ from those for Envoy.

gRPC supports a subset of the messages and rejects some that Envoy accepts. `mesh.lint.targets`
lists the fields that it ignores.
"""
