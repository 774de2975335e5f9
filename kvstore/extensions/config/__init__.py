"""Configuration as code: `kvstore config` exports, compares, applies and rolls back a prefix.

`command` reads and writes the `files`, and calls the RPCs in `service`. On the member, `applier`
turns a `plan` into one transaction, which also stores a version in the `history` and deletes the
versions that `retention` gives up.
"""

from kvstore.base.extension import CommandEntry, Extension

EXTENSION = Extension(
    __name__,
    component="component:configure",
    always_on=True,
    rpcs={
        "kvstore.config.v1.Config": {
            "authenticated": "Export Apply Rollback ListVersions GetVersion ListPrefixes",
            "admin": "DeleteHistory",
        }
    },
    audit_rules="audit_rules:AUDIT_RULES",
    owned_keys="key_copies:HistoryKeyOwner",
    commands={
        "config": CommandEntry(
            f"{__name__}.command", "config", "Keep the keys of a prefix in files.", "Keys"
        )
    },
    contributions={"ui.handlers": "ui:HANDLERS"},
)
