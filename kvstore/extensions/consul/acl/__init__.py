"""Consul's ACL system: tokens, roles and policies.

They are part of the cluster's authentication state (`kvstore.store.statemachine.auth.acl`). `rules`
parses policies, `store` validates and writes the records, and `endpoints` serves `/v1/acl/`. All
other handlers enforce the rules through `access`.
"""
