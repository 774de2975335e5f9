"""The optional parts of kvstore. `kvstore.base.extension` defines how they attach to the core."""

NAMES = ("doctor", "backups", "ui", "mesh", "consul", "eureka", "zookeeper", "tracing", "audit")
"""The extensions, in startup order.

Tracing and the audit log wrap the RPCs that exist when they start. The audit log is last, so that
it sees every request as the client sent it.
"""
