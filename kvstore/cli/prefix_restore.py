"""Compares a prefix in a running cluster with its keys in a backup, and writes the difference.

Each key is compared and written by the rule of its owner (see `owned_keys`). A write is conditional
on the key being unchanged since the comparison, so a concurrent write is never overwritten.

The restore keeps no state: running it again compares again and resumes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import cache
from typing import Final, NamedTuple

from kvstore import client
from kvstore.cli.context import as_bytes
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.key_writer import (
    CHANGED,
    READ_KEYS,
    TOO_LARGE,
    batches,
    message_of,
    pending_writes,
    write,
)
from kvstore.cli.owned_keys import OwnedKeys
from kvstore.model.key_copies import Copy, Excluded, PathOption
from kvstore.pb.kv_pb2 import KeyValue

_PAGE_KEYS: Final = 5_000
_BATCH_KEYS: Final = 64
"""Half the default --max-txn-ops, because a Consul key or a node often needs two writes."""
_BATCH_BYTES: Final = 512 * 1024
_ATTEMPTS: Final = 500
"""A ZooKeeper node conflicts with every client that creates or deletes one of its siblings."""
_LEASE_ENDED: Final = "its lease has ended"


class Action(StrEnum):
    """What the restore does with a key that differs."""

    CREATE = "create"
    UPDATE = "update"
    DELETE = "delete"
    SKIP = "skip"
    CONFLICT = "conflict"
    FAILED = "failed"


class PrefixOptions(NamedTuple):
    """The kinds of differences to restore."""

    only_missing: bool = False
    delete_extra: bool = False
    with_leased_keys: bool = False


class Selection(NamedTuple):
    """The keys to restore: those with a prefix that pass a filter."""

    prefix: bytes
    owned: OwnedKeys
    matches: Callable[[bytes], bool] = lambda _key: True

    @classmethod
    def of(cls, owned: OwnedKeys, option: PathOption, path: str) -> Selection:
        """Returns what --prefix or an owner's option selects. Raises CliError if it cannot be
        restored."""
        if owner := next((each for each in owned.owners if each.path_option == option), None):
            try:
                prefix, matches = owner.select(path)
            except ValueError as error:
                raise bad_args(f"invalid --{option.name} {path!r}; {error}") from None
            return cls(prefix, owned, matches)
        # The slash also finds a row that is named without its last one.
        if isinstance(rule := owned.row(as_bytes(path) + b"/").restore, Excluded):
            raise CliError(f"cannot restore a key with prefix {path!r}: {rule.reason}")
        return cls(as_bytes(path), owned)

    def contains(self, key: bytes) -> bool:
        """Returns whether a key is selected."""
        return key.startswith(self.prefix) and self.matches(key)

    def saved_prefixes(self) -> tuple[bytes, ...]:
        """Returns the prefixes to read from the backup."""
        rows = [row for row in self.owned.rows if row.prefix.startswith(self.prefix)]
        return self.prefix, *(
            each for row in (self.owned.row(self.prefix), *rows) for each in row.companions
        )


class Difference(NamedTuple):
    """A key that is not the same in the cluster as in the backup."""

    key: bytes
    saved: KeyValue | None
    live: KeyValue | None
    action: Action
    reason: str
    """Why the key is not restored."""
    copy: Copy


def compare(
    cluster: client.Client,
    selection: Selection,
    saved: Mapping[bytes, KeyValue],
    options: PrefixOptions,
) -> list[Difference]:
    """Returns the differences in the order in which they must be written.

    It writes them in memory, so that each decision takes the earlier ones into account.
    """

    @cache
    def lease_exists(lease: int) -> bool:
        return cluster.lease_time_to_live(lease).ttl_s >= 0

    def skip_reason(copy: Copy, live: KeyValue | None) -> str:
        old, scope = copy.original, selection.owned.row(copy.key).scope
        if isinstance(copy.rule, Excluded):
            return copy.rule.reason
        if copy.key.startswith(scope) and not selection.prefix.startswith(scope):
            return f"internal key; restore it with a prefix that starts with {scope.decode()}"
        if old is None and not options.delete_extra:
            return "not in the backup; see --delete-extra"
        if live is not None and options.only_missing:
            return "exists, and --only-missing is set"
        if reason := copy.rule.skip_reason(pending, copy):
            return reason
        is_leased = (live and live.lease) or (old and copy.rule.has_client(old))
        if is_leased and not options.with_leased_keys:
            return "has a lease; see --with-leased-keys"
        return _LEASE_ENDED if copy.lease and not lease_exists(copy.lease) else ""

    def copy_of(key: bytes) -> Copy:
        rule, old = selection.owned.row(key).restore, saved.get(key)
        lease = old.lease if old and rule.heartbeat_s(old) is None else 0
        return Copy(key, old, rule, key, rule, saved.get, lease)

    current: dict[bytes, KeyValue | None] = dict.fromkeys(filter(selection.contains, saved))
    for kv in (each for each in _scan(cluster, selection.prefix) if selection.contains(each.key)):
        old, rule = saved.get(kv.key), selection.owned.row(kv.key).restore
        is_same = old is not None and (old.value, old.lease) == (kv.value, kv.lease)
        if is_same and len(rule.related(kv.key)) == 1:  # no other key can make a difference
            del current[kv.key]
        else:
            current[kv.key] = message_of(kv)
    copies = sorted(map(copy_of, current), key=lambda copy: (copy.rule.order(copy), copy.key))
    pending = pending_writes(cluster, copies)
    pending.loaded |= current
    differences: dict[bytes, Difference] = {}
    for copy in (
        each for each in copies if not each.rule.derived and each.rule.differs(pending, each)
    ):
        for each in (*copy.rule.prerequisites(pending, copy), copy):
            pending.reads.clear()
            live = pending.get(each.key)
            differences[each.key] = _difference(each, live, reason := skip_reason(each, live))
            if not reason:
                each.rule.write(pending, each)
    return list(differences.values())


def _scan(cluster: client.Client, prefix: bytes) -> Iterator[client.KeyValue]:
    """Reads each page at the latest revision, so that a compaction cannot interrupt the scan."""
    start, end = prefix, client.prefix_end(prefix)
    while True:
        page = cluster.range(start, range_end=end, limit=_PAGE_KEYS, keys_only=True)
        for first in range(0, len(page.kvs), READ_KEYS):
            stop = page.kvs[first : first + READ_KEYS][-1].key + b"\0"
            yield from cluster.range(start, range_end=stop).kvs
            start = stop
        if not page.more:
            return


def apply(cluster: client.Client, differences: Sequence[Difference]) -> Iterator[Difference]:
    """Yields the skipped differences. Then writes the others, and yields each with its outcome."""
    yield from (each for each in differences if each.action is Action.SKIP)
    planned = {each.key: each for each in differences if each.action is not Action.SKIP}
    for batch in batches((each.copy for each in planned.values()), _BATCH_KEYS, _BATCH_BYTES):
        for copy, reason in _write(cluster, batch):
            # A ZooKeeper container can disappear meanwhile, and is then created again.
            yield _difference(copy, planned[copy.key].live if copy.key in planned else None, reason)


def _write(cluster: client.Client, batch: Sequence[Copy]) -> Iterator[tuple[Copy, str]]:
    remaining = {copy.key: copy for copy in batch}
    try:
        for copy, reason in write(cluster, batch, 2 * _BATCH_KEYS, _ATTEMPTS):
            remaining.pop(copy.key, None)
            yield copy, reason
    except client.LeaseNotFoundError:
        for copy in remaining.values():
            yield from _write(cluster, [copy]) if batch[1:] else [(copy, _LEASE_ENDED)]


def _difference(copy: Copy, live: KeyValue | None, reason: str) -> Difference:
    action = Action.DELETE if copy.original is None else Action.UPDATE if live else Action.CREATE
    if reason:
        action = {CHANGED: Action.CONFLICT, TOO_LARGE: Action.FAILED}.get(reason, Action.SKIP)
    copy = copy._replace(expected_revision=live.mod_revision if live else 0)
    return Difference(copy.key, copy.original, live, action, reason, copy)
