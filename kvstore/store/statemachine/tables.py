"""The state machine's tables and the encoding of their keys and records.

    revisions    main (8 bytes) + sub (8 bytes), plus "t" for a deletion → encoded mvccpb.KeyValue
    keys         ordered key + inverted (main, sub) → version record; empty for a deletion
    leases       lease ID → TTLs and owner
    lease_keys   lease ID + key → empty
    journal      main + sub → change, time and cause (for one key prefix; see `change_journal`)

`members`, `removed`, `alarms` and `meta` are small tables described in their own modules.

*Ordered key.* Each zero byte in a key is escaped as 00 ff, and two zero bytes terminate the key.
The encoding preserves order and is prefix-free, so all versions of a key are adjacent and a key
sorts before its extensions.

*Inverted revision ("stamp").* The 16 bytes of a revision with every bit flipped. The latest version
of a key therefore sorts first, and one seek to ordered key + inverted main finds the latest version
at or below a revision.

*Placeholder.* `etcdutl snapshot restore --bump-revision` stores an empty record at the new
revision, which arrives here in etcd's backups. A new incarnation stores one too. As in etcd, it is
a version of the empty key: it is hashed, and swept once another one supersedes it, but no read or
watch returns it.
"""

from __future__ import annotations

import struct
from typing import Final

from kvstore.store.storage.store import TableSpec

REVISIONS: Final = "revisions"
KEYS: Final = "keys"
LEASES: Final = "leases"
LEASE_KEYS: Final = "lease_keys"
MEMBERS: Final = "members"
REMOVED: Final = "removed"
ALARMS: Final = "alarms"
META: Final = "meta"
JOURNAL: Final = "journal"

TABLES: Final[tuple[TableSpec, ...]] = (
    TableSpec(REVISIONS, grows=True),
    TableSpec(KEYS, long_keys=True),
    TableSpec(LEASES),
    TableSpec(LEASE_KEYS, long_keys=True),
    TableSpec(MEMBERS),
    TableSpec(REMOVED),
    TableSpec(ALARMS),
    TableSpec(META),
    TableSpec(JOURNAL),
)

TOMBSTONE_MARK: Final = b"t"
"""The suffix after main and sub that marks a deletion in `revisions`, as in etcd."""

STAMP_BYTES: Final = 16
FLOOR_BYTES: Final = 8
"""A stamp starts with the `floor_of` its main revision, which has this length."""
AFTER_ALL_STAMPS: Final = b"\xff" * (STAMP_BYTES + 1)
"""Appended to an ordered key, this sorts after all versions of the key and before the next key."""
FIRST_KEY: Final = b"\x00\x01"
"""Sorts after the empty key in `keys`, and before all others."""

_FLIP: Final = bytes(255 - byte for byte in range(256))
_REVISION: Final = struct.Struct(">QQ")
_LEASE_ID: Final = struct.Struct(">q")
_MEMBER_ID: Final = struct.Struct(">Q")
_PLAIN: Final = struct.Struct(">QQ")
_PLAIN_BYTES: Final = 16
_LEASED: Final = struct.Struct(">QQq")

revision_key: Final = _REVISION.pack
"""Encodes (main, sub) as a key of `revisions`. A deletion also has TOMBSTONE_MARK appended."""

lease_id: Final = _LEASE_ID.pack
member_id: Final = _MEMBER_ID.pack
_pack_plain: Final = _PLAIN.pack
_unpack_plain: Final = _PLAIN.unpack
_pack_signed: Final = struct.Struct(">q").pack


class Version:
    """One version of a key, decoded from its record in `keys`.

    This is not a `NamedTuple`, because every put creates one or two of these and a NamedTuple
    constructor is Python code even in the compiled build.
    """

    __slots__ = ("at", "create", "decoded", "lease", "record_key", "size_bytes", "version")

    def __init__(
        self, at: bytes, create: int, version: int, lease: int, record_key: bytes = b""
    ) -> None:
        self.at = at
        """Main and sub, encoded by `revision_key`."""
        self.create = create
        self.version = version
        """The number of puts since the key was created; 0 for a deletion."""
        self.lease = lease
        self.record_key = record_key
        """The key of this version in `keys`, which the next version directly precedes."""
        self.size_bytes = 0
        """The length of the key and the value, or 0 if the value has not been read."""
        self.decoded: object = None
        """A small, decoded form of the value, for the next command that finds this version."""

    @property
    def main(self) -> int:
        """The revision that wrote this version."""
        return int.from_bytes(self.at[:8])

    @property
    def key(self) -> bytes:
        """The key of this version in `revisions`."""
        return self.at if self.version else self.at + TOMBSTONE_MARK


def read_version(record_key: bytes, record: bytes) -> Version:
    """Decodes a record of `keys`."""
    at = record_key[-STAMP_BYTES:].translate(_FLIP)
    if len(record) == _PLAIN_BYTES:
        create, version = _unpack_plain(record)
        return Version(at, create, version, 0, record_key)
    if not record:
        return Version(at, 0, 0, 0, record_key)
    create, version, lease = _LEASED.unpack(record)
    return Version(at, create, version, lease, record_key)


def version_record(create: int, version: int, lease: int) -> bytes:
    """Encodes the record in `keys` for a put."""
    if lease:
        return _LEASED.pack(create, version, lease)
    return _pack_plain(create, version)


def lease_bytes(record: bytes) -> bytes:
    """Returns the lease ID in a record of `keys`, encoded as in `lease_keys`; empty for none."""
    return record[_PLAIN_BYTES:]


def ordered_key(key: bytes) -> bytes:
    """Encodes a key for `keys`, without the stamp."""
    escaped = key.replace(b"\x00", b"\x00\xff") if 0 in key else key
    return escaped + b"\x00\x00"


def key_of(record_key: bytes) -> bytes:
    """Returns the user key in a record key of `keys`."""
    return key_of_ordered(record_key[:-STAMP_BYTES])


def key_of_ordered(ordered: bytes) -> bytes:
    """Decodes an ordered key."""
    return ordered[:-2].replace(b"\x00\xff", b"\x00")


def stamp_of(stored: bytes) -> bytes:
    """Converts a 16-byte revision key to its stamp, or the reverse."""
    return stored.translate(_FLIP)


def floor_of(main: int) -> bytes:
    """Returns a bound that is <= the stamps of revisions up to `main` and > all later ones."""
    return _pack_signed(~main)


def range_bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Converts an etcd range (one key, [key, end), or open-ended for end 00) to bounds in
    `keys`."""
    start = ordered_key(key)
    if not range_end:
        return start, start + AFTER_ALL_STAMPS
    if range_end == b"\x00":
        return start, None
    return start, ordered_key(range_end)


def prefix_end(prefix: bytes) -> bytes | None:
    """Returns the first key after all keys with `prefix`, or None if there is no such key."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else None
