"""The audit log (--audit-log): a file with one JSON line for each change, login and denial.

`log` filters the events and writes them in a thread. `rpcs` and `http_requests` create them by the
rules of each API: `rpc_rules` for the core, and the `audit_rules` that extensions declare. Other
APIs report to the log as a `kvstore.base.audit_events.AuditSink`.
"""

from kvstore.base.extension import Extension
from kvstore.extensions.audit.flags import AUDIT_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"Audit log": AUDIT_FLAGS},
    component="component:configure_audit",
)
