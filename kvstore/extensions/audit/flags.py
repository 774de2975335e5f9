"""The flags and settings of the audit log."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from kvstore.base.audit_events import CHANGE, DENIED, LOGIN, READ
from kvstore.base.flag import Flag, FlagType, implemented

KINDS: Final = (CHANGE, LOGIN, READ, DENIED)


class AuditSettings(NamedTuple):
    """Where to write, and which events."""

    path: Path
    kinds: frozenset[str] = frozenset(KINDS)
    include_prefixes: tuple[bytes, ...] = ()
    exclude_prefixes: tuple[bytes, ...] = ()
    max_bytes: int = 0
    """The size at which the file is rotated, or 0 for no rotation."""
    max_backups: int = 0
    """The number of rotated files to keep, or 0 for all."""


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
