"""The flags of the audit log."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, implemented
from kvstore.extensions.audit.settings import KINDS

AUDIT_FLAGS: tuple[Flag, ...] = tuple(
    implemented(name, kind, default, text, is_extension=True)
    for name, kind, default, text in (
        (
            "audit-log",
            FlagType.TEXT,
            "",
            "File that receives one JSON line for each change, login and denied request.",
        ),
        ("audit-log-kinds", FlagType.LIST, ",".join(KINDS), "Kinds of event to record."),
        (
            "audit-log-include-prefixes",
            FlagType.LIST,
            "",
            "Record changes to keys only under these prefixes. By default, all are recorded.",
        ),
        (
            "audit-log-exclude-prefixes",
            FlagType.LIST,
            "",
            "Do not record changes to keys under these prefixes.",
        ),
        (
            "audit-log-max-size",
            FlagType.INT,
            "100",
            "Size in MiB at which the audit log is rotated. 0 disables rotation.",
        ),
        (
            "audit-log-max-backups",
            FlagType.INT,
            "10",
            "Number of rotated audit logs to keep. 0 keeps all.",
        ),
    )
)
