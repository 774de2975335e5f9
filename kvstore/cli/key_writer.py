"""Writes copies of keys into a cluster by their rules, for `restore-prefix` and `make-mirror`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

from kvstore import client
from kvstore.cli.exits import CliError
from kvstore.errors import REQUEST_TOO_LARGE, TOO_MANY_OPS, Code
from kvstore.model.key_copies import Copy, PendingWrites
from kvstore.pb.kv_pb2 import KeyValue

CHANGED: Final = "changed during the restore"
TOO_LARGE: Final = "too large; raise the cluster's --max-request-bytes"

READ_KEYS: Final = 32
"""Values per response. The member builds a response in memory, and a value can be 1.5 MiB."""
_BATCH_ATTEMPTS: Final = 3
"""A batch that conflicts this often is split, because a smaller one leaves less time for that."""


def message_of(kv: client.KeyValue) -> KeyValue:
    """Converts a key to the type that backups and rules use."""
    return KeyValue(**{name: getattr(kv, name) for name in KeyValue.DESCRIPTOR.fields_by_name})


def load(
    cluster: client.Client, keys: Sequence[bytes], prefix: bool, revision: int = 0
) -> list[KeyValue]:
    """Reads keys or prefixes. It reads the latest revision if `revision` is 0 or compacted."""
    if len(keys) <= READ_KEYS:
        try:
            reads = (client.Get(key, prefix=prefix, revision=revision) for key in keys)
            pages = cluster.txn().then(*reads).commit().responses
            return [message_of(kv) for p in pages if isinstance(p, client.RangeResult) for kv in p]
        except client.CompactedError:
            return load(cluster, keys, prefix)
        except client.KvError as error:
            if len(keys) == 1 and isinstance(error, client.PermissionDeniedError):
                detail = f"\n  {error.detail}" if error.detail else ""
                raise CliError(
                    f"cannot read {keys[0].decode(errors='replace')!r}: permission denied; grant "
                    f"read and write permission, because the selected keys depend on it{detail}"
                ) from None
            # Halving also finds the key that is denied.
            if len(keys) == 1 or not (
                error.code == Code.PERMISSION_DENIED or _exceeds_limit(error)
            ):
                raise
    return [kv for half in (keys[::2], keys[1::2]) for kv in load(cluster, half, prefix, revision)]


def pending_writes(cluster: client.Client, copies: Iterable[Copy]) -> PendingWrites:
    """Returns the state in which the rules of some copies read and write a cluster."""
    return PendingWrites(
        partial(load, cluster), (key for copy in copies for key in copy.rule.related(copy.key))
    )


def batches(copies: Iterable[Copy], max_keys: int, max_bytes: int) -> Iterator[list[Copy]]:
    """Groups copies in order. A key that is deleted and then put starts another batch, or watchers
    would see an update."""
    batch: list[Copy] = []
    deleted: set[bytes] = set()
    size = 0
    for copy in copies:
        cost = 2 * len(copy.key) + (len(copy.original.value) if copy.original else 0)
        if batch and (len(batch) == max_keys or size + cost > max_bytes or copy.key in deleted):
            yield batch
            batch, deleted, size = [], set(), 0
        batch.append(copy)
        size += cost
        deleted |= {copy.key} if copy.original is None else set()
    if batch:
        yield batch


def write(
    cluster: client.Client,
    copies: Sequence[Copy],
    max_ops: int,
    attempts: int | None = None,
    failed: frozenset[bytes] = frozenset(),
) -> Iterator[tuple[Copy, str]]:
    """Writes copies in one transaction, or in several if that exceeds a limit or keeps conflicting.

    Yields each copy with the reason why it was not written, which is empty if it was. A written
    copy has the lease that its rule attached.

    After a conflict, the rules are evaluated again. A single copy is tried `attempts` times, by
    default until it succeeds. The keys in `failed` are not tried again as prerequisites.
    """
    for attempt in count(1):
        pending = pending_writes(cluster, copies)
        outcomes = [
            _stage(pending, each)
            for copy in copies
            for each in (*copy.rule.prerequisites(pending, copy), copy)
            if each is copy or each.key not in failed
        ]
        reason = CHANGED
        if outcomes[1:] and (len(pending.writes) > max_ops or attempt > _BATCH_ATTEMPTS):
            break
        try:
            if not pending.writes or _commit(cluster, pending):
                yield from outcomes
                return
        except client.KvError as error:
            if not _exceeds_limit(error):
                raise
            reason = TOO_LARGE
        if reason == TOO_LARGE or attempt == attempts:
            break
    if len(copies := [copy for copy, _ in outcomes]) == 1:
        yield copies[0], reason
        return
    for half in (copies[: len(copies) // 2], copies[len(copies) // 2 :]):
        for copy, reason in write(cluster, half, max_ops, attempts, failed):
            failed |= {copy.key} if reason in (TOO_LARGE, CHANGED) else set()
            yield copy, reason


def _stage(pending: PendingWrites, copy: Copy) -> tuple[Copy, str]:
    pending.reads.clear()
    reason = copy.rule.skip_reason(pending, copy)
    if not reason and copy.expected_revision is not None:
        live = pending.get(copy.key)
        reason = "" if (live.mod_revision if live else 0) == copy.expected_revision else CHANGED
    if not reason:
        copy.rule.write(pending, copy)
    written = pending.writes.get(copy.key)
    return copy._replace(lease=written.lease) if written and not reason else copy, reason


def _commit(cluster: client.Client, pending: PendingWrites) -> bool:
    """Returns False if a key that the rules relied on has changed."""
    txn = cluster.txn()
    for (key, prefix), revision in pending.conditions.items():
        current = client.ModRevision(key, prefix=prefix)
        txn.when(current < revision + 1 if prefix else current == revision)
    for key, kv in pending.writes.items():
        txn.then(client.Delete(key) if kv is None else client.Put(key, kv.value, lease=kv.lease))
    unused: Iterable[int] = pending.grants
    try:
        for lease, ttl_s in pending.grants.items():
            cluster.lease_grant(ttl_s, lease_id=lease)
        # While the transaction may still be applied, a revocation could delete its keys.
        unused = ()
        succeeded = txn.commit().succeeded
        unused = pending.released if succeeded else pending.grants
        return succeeded
    except client.KvError as error:
        if error.outcome is not client.Outcome.UNKNOWN:
            unused = pending.grants
        raise
    finally:
        # An instance's lease can last for a month. After an error, it still expires eventually.
        with suppress(client.KvError):
            for lease in unused:
                if not cluster.lease_time_to_live(lease, keys=True).keys:
                    cluster.lease_revoke(lease)


def _exceeds_limit(error: client.KvError) -> bool:
    """Returns whether the member or its gRPC layer rejected a request for its size."""
    return error.message in (REQUEST_TOO_LARGE.message, TOO_MANY_OPS.message) or (
        error.code == Code.RESOURCE_EXHAUSTED and "larger than max" in error.message
    )
