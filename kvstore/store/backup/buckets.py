"""etcd's bucket names and key encodings (see `server/storage/schema` in etcd)."""

from __future__ import annotations

import struct
from typing import Final

from kvstore.store.statemachine.tables import TOMBSTONE_MARK

KEY: Final = b"key"
"""Maps a revision to an encoded mvccpb.KeyValue, byte for byte as in the `revisions` table."""
LEASE: Final = b"lease"
META: Final = b"meta"
AUTH: Final = b"auth"
AUTH_USERS: Final = b"authUsers"
AUTH_ROLES: Final = b"authRoles"
EMPTY: Final = (b"alarm", b"cluster", b"members", b"members_removed")
"""Buckets that must exist but stay empty: a restored cluster inherits no members or alarms."""
KVSTORE: Final = b"kvstore"
"""Records of the `meta` table that have no equivalent in etcd."""
KVSTORE_JOURNAL: Final = b"kvstore_journal"
"""The compressed `journal` table. etcd preserves unknown buckets without reading them."""
KVSTORE_MARKS: Final = b"kvstore_marks"
"""One record with the member's time marks (see `time_marks`). Absent if it records none."""

INDEX: Final = b"consistent_index"
TERM: Final = b"term"
CONF_STATE: Final = b"confState"
COMPACTION: Final = b"scheduledCompactRev"
COMPACTED: Final = b"finishedCompactRev"
STORAGE_VERSION: Final = b"storageVersion"
SCHEMA: Final = b"3.6.0"
"""The storage version of exported backups. etcd 3.4 and 3.5 ignore it."""
AUTH_ENABLED: Final = b"authEnabled"
AUTH_REVISION: Final = b"authRevision"

ENDED_LEASES: Final = b"ended_leases"
"""In the KVSTORE bucket: the IDs of the leases that a restore has ended."""

LEASE_OWNERS: Final = b"lease_owners"
"""In the KVSTORE bucket: the IDs of the leases of each owner, in msgpack."""

NUMBER: Final = struct.Struct(">Q")

_MAIN_BYTES: Final = 8
_SEPARATOR: Final = b"_"
_REVISION_BYTES: Final = 17
LONGEST_REVISION: Final = _REVISION_BYTES + len(TOMBSTONE_MARK)


def stored_revision(key: bytes) -> bytes:
    """Converts a key of the `revisions` table to etcd's encoding."""
    return stored_revisions([key])[0]


def stored_revisions(keys: list[bytes]) -> list[bytes]:
    """Calls `stored_revision` for each key."""
    return [b"%b_%b" % (key[:_MAIN_BYTES], key[_MAIN_BYTES:]) for key in keys]


def revision_key_of(stored: bytes) -> bytes | None:
    """Converts etcd's encoding to a key of the `revisions` table. Returns None if it is invalid."""
    valid = stored[_MAIN_BYTES : _MAIN_BYTES + 1] == _SEPARATOR and (
        len(stored) == _REVISION_BYTES or stored[_REVISION_BYTES:] == TOMBSTONE_MARK
    )
    return stored[:_MAIN_BYTES] + stored[_MAIN_BYTES + 1 :] if valid else None
