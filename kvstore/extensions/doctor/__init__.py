"""`kvstore doctor` examines a cluster and suggests remedies.

`collection` gathers `observations`, and pure `checks` evaluate them, including those that other
extensions contribute. Each member describes itself through the Diagnostics RPC in `service`.
"""

from kvstore.base.extension import CommandEntry, Extension

EXTENSION = Extension(
    __name__,
    component="component:configure",
    always_on=True,
    rpcs={"kvstore.diagnostics.v1.Diagnostics": {"local_admin": "Report"}},
    commands={
        "doctor": CommandEntry(
            f"{__name__}.command", "doctor", "Examine a cluster and suggest remedies.", "Cluster"
        )
    },
    audit_rules="service:AUDIT_RULES",
)
