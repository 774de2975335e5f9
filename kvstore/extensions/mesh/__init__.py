"""Service mesh configuration: parses, validates and merges Istio and Gateway API resources.
Performs no I/O.

Other packages use the types in `model`. `manifest_parser` builds them from manifests and stored
JSON, using the field tables in `schema`. `precedence` decides which resource applies where, and
`lint` warns about likely misconfiguration. `envoy`, `proxyless` and `call_policy` translate
resources for each client type.
"""
