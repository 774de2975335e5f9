"""Quotas of prefixes, namespaces, users and roles. Start with `table`, then `enforcement`.

The size of the whole store is limited separately, by each member (see `statemachine.quota`).
"""
