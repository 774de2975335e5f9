"""The configuration of the audit log."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from kvstore.base.audit_events import CHANGE, DENIED, LOGIN, READ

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
