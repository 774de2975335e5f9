"""Translates Kubernetes Gateway API resources into the Istio model. Performs no I/O.

`values` defines the parsed resources, and the `…_fields` modules their schemas. `attaching`
implements the specification's rules for route attachment and match precedence. It produces
VirtualServices and Gateways, so the rest of the mesh handles only one model. `conditions` describes
the outcome.
"""
