"""In-memory copy of the stored node records and TTL check leases.

    /kvstore/consul/catalog/nodes/<node>          node record (see `nodes`)
    /kvstore/consul/catalog/ttl/<node>/<check>    leased key; exists until the check expires

Names are percent-encoded, so that a slash in a name is not mistaken for a separator.

The registry's catalog holds these keys unparsed. A changed key is parsed in the next event loop
iteration, and `wait_ready` waits for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple
from urllib.parse import unquote

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError, detach, is_over_quota, lacks_space
from kvstore.extensions.consul.catalog.nodes import TTL_PREFIX, ConsulNode, ttl_key
from kvstore.extensions.consul.checks.definitions import CheckDefinition
from kvstore.extensions.consul.storage import Leases, reworded
from kvstore.frontends.grpc.keys import put_op
from kvstore.model.names import (
    CONSUL_CATALOG_PREFIX,
    NODES_PREFIX,
    ValidationError,
    node_key,
    node_of_key,
)
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.errors import CONTENDED
from kvstore.registry.health.reserve import GROWTH_BYTES_MAX
from kvstore.registry.write_path import ConflictError
from kvstore.store.member.indexes.key_change import KeyChange, StoredKey

NodeUpdate = Callable[[ConsulNode | None], ConsulNode | None]
"""Maps a node's current record to its new record. None means no record."""
NodeCallback = Callable[[ConsulNode | None, ConsulNode | None, int], None]
"""Callback that receives a node's old record, its new record and the revision of the change."""


class _Lease(NamedTuple):
    id: int
    ttl_s: int


class NodeKeys:
    """One member's copy of the node records and TTL check leases."""

    def __init__(self, context: ExtensionContext, on_change: NodeCallback) -> None:
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._lease_client = Leases(context.store)
        self._on_change = on_change
        self.nodes: dict[str, ConsulNode] = {}
        """Stored node records by name."""
        self._names_by_id: dict[str, tuple[str, ...]] = {}
        self.expired: dict[tuple[str, str], None] = {}
        """TTL checks that expired or were deleted, by node and ID. The consumer removes the entries
        that it has handled."""
        self.expired_event = asyncio.Event()
        """Set when a check is added to `expired`."""
        self._leases: dict[tuple[str, str], _Lease] = {}
        self._indexer = context.registry.follow_table(
            "consul nodes", CONSUL_CATALOG_PREFIX, self._apply, deferred=True
        )

    @property
    def ready(self) -> bool:
        """Whether this copy reflects the catalog."""
        return self._indexer.ready

    async def wait_ready(self) -> None:
        """Waits until this copy reflects the catalog."""
        await self._indexer.wait_ready()

    def try_settle(self) -> bool:
        """Parses the pending keys now, unless there are many. Returns whether none is left."""
        return self._indexer.try_catch_up()

    async def refresh(self) -> None:
        """Waits until this copy reflects everything that the member has applied."""
        await self._registry.wait_in_sync()
        await self._indexer.wait_ready()

    def with_id(self, node_id: str) -> Sequence[str]:
        """Returns the names of the nodes that were registered with this ID."""
        return self._names_by_id.get(node_id, ())

    # ---- following the catalog -----------------------------------------------------------

    async def run(self) -> None:
        """Keeps this copy current until canceled."""
        await self._indexer.run()

    def _apply(self, changes: Sequence[KeyChange]) -> None:
        for key, revision, stored in changes:
            if stored is None:
                self._delete(key, revision)
            else:
                self._put(key, stored)

    def _put(self, key: bytes, stored: StoredKey) -> None:
        value, created, revision, _, lease = stored
        if key.startswith(NODES_PREFIX):
            name = node_of_key(key)
            self._set(name, ConsulNode.decode(name, value, created, revision), revision)
        elif key.startswith(TTL_PREFIX) and lease:
            ttl_s = int(value) if value.isdigit() and len(value) < 10 else 0
            self._leases[_names(key)] = _Lease(lease, ttl_s)

    def _delete(self, key: bytes, revision: int) -> None:
        if key.startswith(NODES_PREFIX):
            self._set(node_of_key(key), None, revision)
        elif key.startswith(TTL_PREFIX):
            self._leases.pop(_names(key), None)
            self.expired[_names(key)] = None
            self.expired_event.set()

    def _set(self, name: str, node: ConsulNode | None, revision: int) -> None:
        before = self.nodes.pop(name, None)
        if before is not None and before.id:
            others = tuple(each for each in self._names_by_id.pop(before.id) if each != name)
            if others:
                self._names_by_id[before.id] = others
        if node is not None:
            self.nodes[name] = node
            if node.id:
                self._names_by_id[node.id] = (*self.with_id(node.id), name)
        if before is not None or node is not None:
            self._on_change(before, node, revision)

    # ---- updating nodes ------------------------------------------------------------------

    async def change(self, name: str, change: NodeUpdate) -> ConsulNode | None:
        """Updates a node's record, and returns the record that it replaced."""
        key = node_key(name)

        async def attempt() -> ConsulNode | None:
            before = self.nodes.get(name)
            after = change(before)
            if after != before:
                written = await self._write(key, before, after)
                await self.refresh()
                if not written:
                    raise ConflictError
            return before

        return await self._registry.run_write((key,), attempt)

    async def _write(self, key: bytes, before: ConsulNode | None, after: ConsulNode | None) -> bool:
        """Replaces a node's record. Returns False if it is no longer `before`."""
        self._access.permit_write(PRINCIPAL.get(), key)
        expected = before.revision if before is not None else 0
        try:
            value = after.encode() if after else None
            return await self._registry.compare_and_swap(key, expected, value)
        except EtcdError as error:
            if after is None or not _may_use_reserve(before, after, error):
                raise
            detach(error)
        return bool(await self._registry.put_in_reserve(key, after.encode(), expected))

    # ---- TTL checks ------------------------------------------------------------------------

    def lease_of(self, node: str, check_id: str) -> int:
        """Returns the ID of a TTL check's own lease, or 0 if it has none or has expired."""
        lease = self._leases.get((node, check_id))
        return lease.id if lease is not None else 0

    async def report(
        self, node: str, check_id: str, ttl_s: int, *, registered: bool = False
    ) -> bool:
        """Records an update of a TTL check and restarts its TTL. Returns whether it had expired.

        A check that is already `registered` can recover even if the store or a quota is full.
        """
        key = ttl_key(node, check_id)
        current = self._leases.get((node, check_id))
        if current is None:
            self._access.permit_change(key)
        alive = current is not None and await self._renew(current.id, key)
        if alive and current is not None and current.ttl_s == ttl_s:
            return False
        value = str(ttl_s).encode()
        try:
            async with self._lease_client.granted(ttl_s) as lease:
                request = TxnRequest(success=[put_op(key, value, lease)])
                await reworded(self._store.write(request, PRINCIPAL.get()))
        except EtcdError as error:
            if not (lacks_space(error) and registered):
                raise
            detach(error)
            lease = self._store.new_lease_id()
            if not await self._registry.put_in_reserve(key, value, lease=lease, ttl_s=ttl_s):
                raise CONTENDED from None
        await self.refresh()
        if current is not None:
            await self._lease_client.revoke(current.id)
        return not alive

    async def _renew(self, lease: int, key: bytes) -> bool:
        """Renews a check's lease. Returns False if it has expired. `key` is its only key, so the
        client's permission needs no round trip to other members."""
        if not self._access.enabled:
            return await self._store.renew(lease, PRINCIPAL.get())
        self._access.permit_change(key)
        return bool(await self._store.keep_alive_async(lease))

    async def write_with_leases[T](
        self,
        write: Callable[[], Awaitable[T]],
        node: str,
        checks: Sequence[CheckDefinition],
        previous: Sequence[CheckDefinition],
        renewed: set[int],
    ) -> T:
        """Restarts the TTLs of a service's `checks`, and then calls `write`. If either fails,
        revokes the leases of those that are not among the service's `previous` checks.

        After a `ConflictError`, the leases remain, because the retry needs them, and so may the
        competing write. The retry skips those that the request has `renewed`, because waiting for
        them again would invite the next conflict.
        """
        try:
            for check in checks:
                current = self._leases.get((node, check.id))
                if current is None or current.ttl_s != check.ttl_s or current.id not in renewed:
                    await self.report(node, check.id, check.ttl_s)
                    renewed.add(self.lease_of(node, check.id))
            return await write()
        except EtcdError, ValidationError:
            for check_id in {each.id for each in checks} - {each.id for each in previous}:
                await self.revoke_check(node, check_id)
            raise

    async def revoke_check(self, node: str, check_id: str) -> None:
        """Revokes the lease of a TTL check that was removed or redefined.

        Errors, including missing permissions, are ignored: the service has already been changed, so
        the request must not fail. The lease then expires on its own.
        """
        current = self._leases.pop((node, check_id), None)
        if current is not None:
            try:
                await self._lease_client.revoke(current.id)
            except EtcdError as error:
                detach(error)


def _may_use_reserve(before: ConsulNode | None, after: ConsulNode, error: EtcdError) -> bool:
    """Returns whether a write lacks space, and changes only maintenance mode or the status of
    existing checks. A quota admits new output too, because the store has room for it."""
    if not lacks_space(error):
        return False
    old = before or ConsulNode(after.name, after.name)
    statuses = [[check.status for check in node.checks] for node in (old, after)]
    is_toggled = (old.maintenance is None) != (after.maintenance is None)
    admits_output = before is not None and is_over_quota(error)
    return (
        after._replace(checks=old.checks, maintenance=old.maintenance) == old
        and [each.definition for each in old.checks] == [each.definition for each in after.checks]
        and (statuses[0] != statuses[1] or is_toggled or admits_output)
        and len(after.encode()) <= len(old.encode()) + GROWTH_BYTES_MAX
    )


def _names(key: bytes) -> tuple[str, str]:
    """Extracts the node name and check ID from a TTL check's key."""
    name, _, check_id = key.removeprefix(TTL_PREFIX).partition(b"/")
    return _unquote(name), _unquote(check_id)


def _unquote(name: bytes) -> str:
    return unquote(name.decode("ascii", "replace"), errors="surrogateescape")
