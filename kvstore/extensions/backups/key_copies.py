"""Keeps `snapshot restore-prefix` and `make-mirror` from copying a cluster's backup lineage."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.model.key_copies import LOCAL, KeyOwner, Row


class BackupKeyOwner(KeyOwner):
    """The keys of scheduled backups."""

    def rows(self) -> Sequence[Row]:
        return (Row.of(b"/kvstore/backups/", LOCAL),)
