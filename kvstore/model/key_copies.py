"""How a key from a backup or from another cluster is written into a running cluster.

An API that stores its data as keys has invariants between them, which a plain put would break. It
therefore declares a `KeyOwner`, which supplies a `Rule` for each of its prefixes. A rule performs
no I/O of its own: it reads and writes through `PendingWrites`, and its writes commit only if what
it read is still current.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar, Final, NamedTuple

from kvstore.model.instances import Instance
from kvstore.pb.kv_pb2 import KeyValue

INTERNAL_PREFIX: Final = b"/kvstore/"
COMMIT_REVISION: Final = 2**62
"""Stands for the revision of the pending writes, which is unknown until they commit."""


class PendingWrites:
    """A cluster's keys, each read once, with the writes that are not committed yet."""

    def __init__(
        self, load: Callable[[Sequence[bytes], bool], Iterable[KeyValue]], expected: Iterable[bytes]
    ) -> None:
        """`load` reads some keys or, if its second argument is true, all keys with some prefixes.
        The first read also fetches the `expected` keys."""
        self._load = load
        self._expected = iter(expected)
        self._scanned: dict[bytes, dict[bytes, KeyValue]] = {}
        self.loaded: dict[bytes, KeyValue | None] = {}
        self.writes: dict[bytes, KeyValue | None] = {}
        """None is a deletion."""
        self.reads: dict[tuple[bytes, bool], int] = {}
        """The keys and prefixes (True) read for the current copy, with their `mod_revision`."""
        self.conditions: dict[tuple[bytes, bool], int] = {}
        """The reads that led to a write. They must not change before the commit."""
        self.grants: dict[int, int] = {}
        """The leases to grant before the commit, with their TTLs."""
        self.released: set[int] = set()
        """The leases to revoke after the commit, unless they still have keys."""

    def get(self, key: bytes) -> KeyValue | None:
        """Returns a key, or None if it does not exist."""
        if key in self.writes:
            return self.writes[key]
        if key not in self.loaded:
            keys = dict.fromkeys(each for each in (key, *self._expected) if each not in self.loaded)
            self.loaded |= keys | {kv.key: kv for kv in self._load(list(keys), False)}
        self.reads[key, False] = kv.mod_revision if (kv := self.loaded[key]) else 0
        return kv

    def scan(self, prefix: bytes) -> list[KeyValue]:
        """Returns the keys with a prefix. The commit detects later puts there, but no deletions."""
        if (found := self._scanned.get(prefix)) is None:
            found = self._scanned[prefix] = {kv.key: kv for kv in self._load((prefix,), True)}
        self.reads[prefix, True] = max((kv.mod_revision for kv in found.values()), default=0)
        return [kv for key, kv in (found | self.writes).items() if kv and key.startswith(prefix)]

    def write(self, key: bytes, value: bytes | None, lease: int = 0) -> None:
        """Puts a key, or deletes it if `value` is None."""
        self.conditions |= self.reads
        kv = KeyValue(key=key, value=value, lease=lease, mod_revision=COMMIT_REVISION)
        self.writes[key] = None if value is None else kv

    def grant(self, ttl_s: int) -> int:
        """Returns the ID of a new lease for a write."""
        self.grants[lease := int.from_bytes(os.urandom(8)) >> 1] = ttl_s
        return lease


class Copy(NamedTuple):
    """A key to put or delete at the destination."""

    key: bytes
    original: KeyValue | None
    """The key in the backup or the source cluster, or None if it does not exist there."""
    rule: Rule
    source_key: bytes
    source_rule: Rule
    """The name and rule that it has there. They differ if a mirror replaces the prefix."""
    source: Callable[[bytes], KeyValue | None]
    """Reads another key there."""
    lease: int = 0
    """The lease to attach at the destination."""
    expected_revision: int | None = None
    """The `mod_revision` that the key must still have at the destination, if any."""


class Rule:
    """Copies a key as it is, unless one of `checks` returns a reason not to."""

    def __init__(
        self, *checks: Callable[[PendingWrites, Copy], str], rank: int = 0, derived: bool = False
    ) -> None:
        """Keys can depend on those of a lower `rank`."""
        self._checks = checks
        self._rank = rank
        self.derived = derived
        """Whether the key is written with another key, so that skipping it needs no report."""

    def order(self, copy: Copy) -> int:
        """Sorts a put after the keys on which it depends, and a deletion before them."""
        return -self._rank if copy.original is None else self._rank

    def related(self, key: bytes) -> Sequence[bytes]:
        """Returns the keys that copying a key usually reads, to read them together."""
        return (key,)

    def heartbeat_s(self, original: KeyValue) -> int | None:
        """Returns None, unless `write` gives the key a lease of its own. Then it returns the
        maximum time between renewals, or 0 if the original's owner has stopped renewing it."""
        return None

    def has_client(self, original: KeyValue) -> bool:
        """Returns whether the key exists only while a client renews its lease."""
        return bool(original.lease)

    def prerequisites(self, pending: PendingWrites, copy: Copy) -> Sequence[Copy]:
        """Returns the missing keys that must be copied first, in order."""
        return ()

    def differs(self, pending: PendingWrites, copy: Copy) -> bool:
        """Returns whether the destination differs from the original."""
        live, original = pending.get(copy.key), copy.original
        return (live and (live.value, live.lease)) != (original and (original.value, copy.lease))

    def skip_reason(self, pending: PendingWrites, copy: Copy) -> str:
        """Returns why the key must not be written, or an empty string."""
        return next(filter(None, (check(pending, copy) for check in self._checks)), "")

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        """Writes the key, and those that must change with it."""
        pending.write(copy.key, None if copy.original is None else copy.original.value, copy.lease)


class Excluded(Rule):
    """Never copies a key, for a reason that is reported to the operator."""

    def __init__(self, reason: str, *, derived: bool = False) -> None:
        super().__init__(lambda _pending, _copy: reason, derived=derived)
        self.reason = reason


AS_IS: Final = Rule()
LOCAL: Final = Excluded("describes the running cluster")


class Row(NamedTuple):
    """How the keys with a prefix are written."""

    prefix: bytes
    restore: Rule
    mirror: Rule
    scope: bytes = INTERNAL_PREFIX
    """A restore includes the keys under this prefix only if its own prefix starts with it."""
    companions: tuple[bytes, ...] = ()
    """The other prefixes that a restore of these keys reads from the backup."""

    @classmethod
    def of(cls, prefix: bytes, rule: Rule, scope: bytes = INTERNAL_PREFIX) -> Row:
        """Returns a row that restores and mirrors by the same rule."""
        return cls(prefix, rule, rule, scope)


class PathOption(NamedTuple):
    """An option of `restore-prefix` that selects keys by the name that their API uses."""

    name: str
    metavar: str
    help: str
    subject: str
    """What it selects, for messages."""


class KeyOwner:
    """The keys of one extension in one cluster."""

    path_option: ClassVar[PathOption | None] = None

    def __init__(self, prefix: bytes) -> None:
        """`prefix` is the cluster's value of the extension's `prefix_flag`, if it has one."""
        self.prefix = prefix

    def rows(self) -> Sequence[Row]:
        """Returns a row for each of its prefixes. The first that matches a key applies."""
        return ()

    def select(self, path: str) -> tuple[bytes, Callable[[bytes], bool]]:
        """Returns the prefix that `path_option` selects, and a filter for the keys under it.

        Raises ValueError with the remedy.
        """
        return self.prefix + os.fsencode(path.removeprefix("/")), lambda _key: True

    def check_instance(self, pending: PendingWrites, instance: Instance, is_live: bool) -> str:
        """Returns why a service instance must not be written, or an empty string. It is the one at
        the destination if `is_live` is true, and otherwise the original."""
        return ""

    def is_maintained(self, pending: PendingWrites, instance: Instance) -> bool:
        """Returns whether an agent keeps an instance at the destination up to date."""
        return False

    def write_with_instance(self, pending: PendingWrites, instance: Instance) -> None:
        """Writes the keys that a service instance with a lease needs to stay healthy."""

    def recognize(self, value: bytes) -> str:
        """Returns what a value belongs to, if only this extension writes such values."""
        return ""
