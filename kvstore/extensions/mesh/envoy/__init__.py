"""Translates policies and instances into xDS resources for proxies and proxyless gRPC clients.
Performs no I/O.

`translation.Translation` builds individual resources by name for an `node_metadata.XdsClient`.
`resources` defines the result types, and `names` the naming scheme. These four modules are cheap to
import. The others build Envoy messages, need `xds-protos`, and are loaded on first use.
Gateway-specific code is in `gateway`.
"""
