"""Replaces Consul's data with the records of a snapshot.

`plan` compares the snapshot with the store and raises if it cannot be restored. `apply` writes the
differences in many small log entries, so a restore is not atomic, but repeating it completes it.
Sessions, their locks, the nodes and services of live agents, and registrations from other APIs are
never changed, even if they appear while the restore runs: every write is conditional on that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.node_keys import NodeKeys
from kvstore.extensions.consul.checks.states import (
    EXPIRED,
    after_check_update,
    definitions_of,
    heartbeat_check,
    leased_checks,
)
from kvstore.extensions.consul.model.instance_data import node_of
from kvstore.extensions.consul.model.keys import NOTES, ConsulEntry, key_text, note_of
from kvstore.extensions.consul.model.prepared_queries import stored_query
from kvstore.extensions.consul.snapshot.archive import KEY, NODE, QUERY, SERVICE, Record
from kvstore.extensions.consul.snapshot.state import (
    PREFIXES,
    StateReader,
    instance_in,
    is_consul_registration,
    node_in,
)
from kvstore.extensions.consul.storage import kv_prefix, unchanged_since, write
from kvstore.frontends.grpc.keys import delete_op, put_op, unchanged
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.instances import Instance, Reason, encode_stored
from kvstore.model.names import ValidationError, instance_key, node_key
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.errors import NO_CHECKERS
from kvstore.registry.health.secrets import encrypt_checks
from kvstore.registry.lifecycle import deregistered
from kvstore.registry.write_path import ConflictError
from kvstore.store.statemachine.command import ABSENT, BatchAction, BatchFailure, BatchItem
from kvstore.store.statemachine.consul.records import LOCKS

if TYPE_CHECKING:
    from kvstore.api.store import StoreApi

Records = dict[tuple[bytes, bytes], Record]
"""Records by kind and name."""

_RESTORED: Final = Reason("registered", "restored from a Consul snapshot")
_REMOVED: Final = deregistered("not in the restored Consul snapshot")
_OVERHEAD_BYTES: Final = 256
"""Upper estimate of the bytes that a change needs in addition to its keys and value."""
_KEY_COPIES: Final = 5
"""How often a name can occur in a transaction: in conditions, the value's key and its note's."""


class _Change(NamedTuple):
    record: Record
    delete: bool = False


class Restore:
    """One restore. Call `plan`, then `apply`."""

    def __init__(self, context: ExtensionContext, node_keys: NodeKeys) -> None:
        self._context = context
        self._store = context.store
        self._registry = context.registry
        self._node_keys = node_keys
        self._prefixes = {**PREFIXES, KEY: kv_prefix(context)}
        self._revision = 0
        self._changes: dict[bytes, list[_Change]] = {KEY: [], QUERY: [], NODE: [], SERVICE: []}
        self._restored_nodes: set[str] = set()
        """Their heartbeat checks have the saved status, which says nothing about their agents."""
        self.skipped = 0
        """The number of differing records that a session, a lease or another API holds."""

    # ---- planning ------------------------------------------------------------------------

    async def plan(self, saved: Records) -> None:
        """Determines the changes, consuming `saved`. Raises `ValidationError` or `EtcdError`."""
        await self._registry.catch_up()
        await self._node_keys.wait_ready()
        self._revision = self._store.revision
        query_names = {
            _query_name(each) async for each in time_sliced(saved.values()) if each.kind == QUERY
        } - {""}
        obsolete: list[Record] = []
        reader = StateReader(self._context, self._prefixes[KEY], self._revision)
        async for current, ephemeral, locked in reader.records():
            identity = (current.kind, current.name)
            desired = saved.get(identity)
            if desired is not None and _is_same(current, desired):
                del saved[identity]
            elif current.kind == KEY and (ephemeral or locked):
                self.skipped += saved.pop(identity, None) is not None
            elif desired is None and (not ephemeral or _query_name(current) in query_names):
                obsolete.append(current._replace(value=b"") if current.kind == KEY else current)
        cost = 0
        async for record in time_sliced(saved.values()):
            self._check_writable(record)
            cost += self._size(record)
            self._changes[record.kind].append(_Change(record))
        if cost and not self._store.has_room_for(cost):
            raise ValidationError(
                f"the snapshot needs about {cost} bytes, which exceeds the free storage quota; "
                "delete keys, compact the store or raise --quota-backend-bytes"
            )
        # Deleting last means that an interrupted restore has removed as little as possible.
        async for record in time_sliced(obsolete):
            self._changes[record.kind].append(_Change(record, delete=True))

    def _check_writable(self, record: Record) -> None:
        if self._size(record) > self._store.max_request_bytes:
            raise ValidationError(
                f"the snapshot's {record.kind.decode()} {key_text(record.name[:200])!r} needs a "
                f"request of {self._size(record)} bytes; raise --max-request-bytes"
            )
        if record.kind == SERVICE:
            instance = self._restored(instance_in(record))
            encode_stored(instance)
            if instance.checks and not self._registry.has_checkers:
                raise NO_CHECKERS

    def _size(self, record: Record) -> int:
        key_bytes = len(self._prefixes[record.kind]) + len(record.name)
        return _KEY_COPIES * key_bytes + len(record.value) + _OVERHEAD_BYTES

    # ---- applying ------------------------------------------------------------------------

    async def apply(self) -> None:
        """Writes the planned changes. Raises `EtcdError`."""
        for kind, changes in self._changes.items():
            for batch in self._batches(changes):
                if kind == SERVICE:
                    await self._write_services(batch)
                    continue
                write_batch = self._write_nodes if kind == NODE else self._write
                if not await write_batch(batch):
                    # A key was locked after planning, or a node is in use. Write the others.
                    for change in batch:
                        self.skipped += not await write_batch((change,))

    def _batches(self, changes: Sequence[_Change]) -> Iterator[list[_Change]]:
        max_bytes = min(limits.RESTORE_BATCH_BYTES, self._store.max_request_bytes)
        batch: list[_Change] = []
        size = 0
        for change in changes:
            size += self._size(change.record)
            if batch and (size > max_bytes or len(batch) == limits.RESTORE_BATCH_RECORDS):
                yield batch
                batch, size = [], self._size(change.record)
            batch.append(change)
        if batch:
            yield batch

    async def _write(self, changes: Sequence[_Change], conditions: Sequence[Compare] = ()) -> bool:
        """Writes keys, queries or nodes. Returns False if a condition fails, or if a key is now
        locked or has a lease."""
        request = TxnRequest(compare=conditions)
        for record, delete in changes:
            key = self._prefixes[record.kind] + record.name
            request.success.append(delete_op(key) if delete else put_op(key, record.value))
            if record.kind == KEY:
                request.compare.append(unchanged_since(self._revision, LOCKS + record.name, b""))
                request.compare.append(Compare(key=key, target=Compare.LEASE, lease=0))
                note = note_of(ConsulEntry(record.name, b"", record.flags, record.lock_index))
                key = NOTES + record.name
                request.success.append(put_op(key, note) if note and not delete else delete_op(key))
        return bool(await write(self._store, request))

    def _has_live_agent(self, name: str) -> bool:
        node = self._node_keys.nodes.get(name)
        return node is not None and node.has_live_agent and name not in self._restored_nodes

    async def _write_nodes(self, changes: Sequence[_Change]) -> bool:
        """Writes nodes and restarts their TTLs. Returns False if one of them has a live agent."""
        names = [node_in(each.record).name for each in changes]

        async def attempt() -> bool:
            await self._node_keys.refresh()
            if any(map(self._has_live_agent, names)):
                return False
            current = [(node_key(name), self._node_keys.nodes.get(name)) for name in names]
            conditions = [unchanged(key, node.revision if node else 0) for key, node in current]
            for node in (node_in(each.record) for each in changes if not each.delete):
                for check in (each.definition for each in node.checks if each.definition.ttl_s):
                    await self._node_keys.report(node.name, check.id, check.ttl_s)
            if not await self._write(changes, conditions):
                raise ConflictError
            self._restored_nodes.update(
                each for each, change in zip(names, changes, strict=True) if not change.delete
            )
            return True

        return await self._registry.run_write([*map(node_key, names)], attempt)

    async def _write_services(self, changes: Sequence[_Change]) -> None:
        results = await asyncio.gather(*map(self._write_service, changes), return_exceptions=True)
        for result in results:
            if result is not None:
                raise result

    async def _write_service(self, change: _Change) -> None:
        saved = instance_in(change.record)

        async def attempt() -> None:
            await self._node_keys.refresh()
            entry = self._registry.entry(saved.name)
            current = saved if entry is None else entry.instance
            if (
                current is None
                or not is_consul_registration(current)
                or any(self._has_live_agent(node_of(each)) for each in (saved, current))
            ):
                self.skipped += not change.delete
                return
            if not change.delete:
                for check in leased_checks(saved):
                    await self._node_keys.report(node_of(saved), check.id, check.ttl_s)
                written = await replace_entry(self._store, entry, self._restored(saved))
            elif entry is not None:
                written = await _submit(self._store, _deletion(entry, _REMOVED))
            else:
                return
            await self._registry.catch_up()
            if not written:
                raise ConflictError

        await self._registry.run_write((instance_key(saved.name),), attempt)

    def _restored(self, saved: Instance) -> Instance:
        """Returns the instance to store, with a new lease."""
        now_ms = self._context.member.wall_ms()
        heartbeat = heartbeat_check(saved, definitions_of(saved))
        if saved.silent and heartbeat:
            # The new lease must not make an expired check pass.
            saved = after_check_update(saved, heartbeat, "critical", EXPIRED, now_ms)
        lease = self._store.new_lease_id() if saved.ttl_s else 0
        saved = encrypt_checks(saved, self._context.access.state.check_key)
        return saved.changed(_RESTORED, now_ms, lease=lease, stale=False)


def _is_same(current: Record, saved: Record) -> bool:
    """Compares two records, ignoring the fields of a service that a restore assigns."""
    if current == saved or current.kind != SERVICE:
        return current == saved
    one, other = (
        instance_in(each).changed(_RESTORED, 0, lease=0, registered_ms=0)
        for each in (current, saved)
    )
    return one == other


def _query_name(record: Record) -> str:
    query = stored_query(record.value)
    return query["Name"] if query is not None else ""


# ---- replacement --------------------------------------------------------------------------------
# Writes an instance exactly as given, as a restore needs, instead of merging it with the stored one
# as a registration does.


async def replace_entry(store: StoreApi, entry: CatalogEntry | None, instance: Instance) -> bool:
    """Replaces `entry` and its lease in one revision, granting the instance's lease if it has one.
    Returns False if the stored instance is no longer `entry`."""
    put = BatchItem(
        instance_key(instance.name),
        ABSENT if entry is None else entry.revision,
        BatchAction.PUT_NEW_LEASE if instance.lease else BatchAction.PUT_KEEP,
        encode_stored(instance),
        instance.lease,
        instance.ttl_s + instance.grace_s,
        instance.reason.line,
    )
    if entry is not None and entry.lease and not instance.lease:
        create = put._replace(expected_mod=ABSENT)
        return await _submit(store, _deletion(entry, instance.reason), create)
    return await _submit(store, put)


def _deletion(entry: CatalogEntry, reason: Reason) -> BatchItem:
    key = instance_key(entry.name)
    return BatchItem(key, entry.revision, BatchAction.DELETE, reason=reason.line)


async def _submit(store: StoreApi, *items: BatchItem) -> bool:
    result = await store.write_batch(items, PRINCIPAL.get())
    for outcome in result.outcomes:
        if (error := outcome.space_error()) is not None:
            raise error
    return all(each.failure == BatchFailure.NONE for each in result.outcomes)
