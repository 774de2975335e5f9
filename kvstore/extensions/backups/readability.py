"""Checks that a cluster's latest backup can be found, decrypted and decompressed."""

from __future__ import annotations

import time
from typing import Any, Final

from kvstore.extensions.backups.destination import Destination
from kvstore.extensions.backups.errors import BackupError
from kvstore.extensions.backups.manifest import Manifest
from kvstore.extensions.backups.objects import CHUNK_BYTES
from kvstore.extensions.backups.selection import latest_of

__all__ = ("check_latest",)

_ATTEMPTS: Final = 2
"""Retention can delete a backup between the listing and the read."""


def check_latest(
    destination: Destination, cluster_id: int, lineage: str, read_s: float
) -> dict[str, Any]:
    """Returns the fields of a `BackupCheck` message. Reads for about `read_s` at most."""
    for _ in range(_ATTEMPTS):
        result: dict[str, Any] = {}
        try:
            own = [
                each
                for each in destination.backups()
                if each.cluster_id == cluster_id and each.lineage in ("", lineage)
            ]
            if own:
                latest = latest_of(own, cluster_id, destination.location)
                result = {"name": latest.name, "revision": latest.revision}
                result["complete"] = _read(destination, latest, time.monotonic() + read_s)
        except BackupError as error:
            result["error"] = str(error)
        else:
            break
    return result


def _read(destination: Destination, manifest: Manifest, deadline: float) -> bool:
    """Returns whether it reached the end. It always reads the first chunk, which tests the key."""
    with destination.open(manifest) as file:
        while file.read(CHUNK_BYTES):
            if time.monotonic() > deadline:
                return False
    return True
