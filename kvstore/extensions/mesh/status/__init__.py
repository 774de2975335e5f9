"""The `status` of Gateway API resources, in the specification's format.

Status is not stored. `reporter` computes it on request from the resources, the registry, and what
running gateways have acknowledged. `gateways`, `routes` and `backend_tls` have the rules for each
kind, and `summary` reads the result for tables and for `mesh wait`.
"""
