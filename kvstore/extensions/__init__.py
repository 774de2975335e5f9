"""The optional parts of kvstore. docs/internals/extending.md describes how to write one."""

NAMES = (
    *("doctor", "backups", "config", "ui", "mesh", "consul", "eureka", "zookeeper"),
    *("tracing", "audit"),
)
"""The extensions, in startup order. Any of their packages may be deleted.

Tracing and the audit log wrap the RPCs that exist when they start. The audit log is last, so that
it sees every request as the client sent it.
"""
