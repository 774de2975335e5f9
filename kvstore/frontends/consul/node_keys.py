"""In-memory copy of the stored node records and TTL check leases.

    /kvstore/consul/catalog/nodes/<node>          node record (see `nodes`)
    /kvstore/consul/catalog/ttl/<node>/<check>    leased key; exists until the check expires

Names are percent-encoded, so that a slash in a name is not mistaken for a separator.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from kvstore.errors import NO_SPACE, EtcdError, detach
from kvstore.frontends.consul import limits
from kvstore.frontends.consul.nodes import ConsulNode
from kvstore.frontends.consul.storage import Leases, submit
from kvstore.frontends.grpc.keys import delete_op, put_op, unchanged
from kvstore.frontends.http.key_cache import sync_keys
from kvstore.model.names import NODES_PREFIX, node_key, node_of_key
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from kvstore.registry.authorization import permit_key
from kvstore.registry.errors import CONTENDED
from kvstore.registry.health_reserve import GROWTH_BYTES_MAX, put_in_reserve
from kvstore.store.node.callbacks import awaited
from kvstore.store.node.node import CommandKind
from kvstore.store.node.node import Node as Member
from kvstore.store.node.results import ReadResult

__all__ = ("NodeUpdate", "NodeKeys", "NodeCallback")

_PREFIX: Final = b"/kvstore/consul/catalog/"
_END: Final = b"/kvstore/consul/catalog0"
_TTL: Final = _PREFIX + b"ttl/"

NodeUpdate = Callable[[ConsulNode | None], ConsulNode | None]
"""Maps a node's current record to its new record. None means no record."""
NodeCallback = Callable[[ConsulNode | None, ConsulNode | None, int], None]
"""Callback that receives a node's old record, its new record and the revision of the change."""


class _Lease(NamedTuple):
    id: int
    ttl_s: int


class NodeKeys:
    """One member's copy of the node records and TTL check leases."""

    def __init__(self, member: Member, on_change: NodeCallback) -> None:
        self._member = member
        self._lease_client = Leases(member)
        self._on_change = on_change
        self.nodes: dict[str, ConsulNode] = {}
        """Stored node records by name."""
        self.expired: dict[tuple[str, str], None] = {}
        """TTL checks that expired or were deleted, by node and ID. The consumer removes the entries
        that it has handled."""
        self.expired_event = asyncio.Event()
        """Set when a check is added to `expired`."""
        self._leases: dict[tuple[str, str], _Lease] = {}
        self._revisions: dict[bytes, int] = {}
        """Last seen revision of each key, used to ignore duplicate updates."""
        self._ready = asyncio.Event()

    async def wait_ready(self) -> None:
        """Waits for the initial load."""
        await self._ready.wait()

    def is_alive(self, node: str, check_id: str) -> bool:
        """Returns whether a TTL check's lease is still alive."""
        return (node, check_id) in self._leases

    # ---- watching the store --------------------------------------------------------------

    async def run(self) -> None:
        """Watches the store until canceled."""
        await sync_keys(self._member, _PREFIX, _END, self._loaded, self._changed)

    async def _loaded(self, found: Sequence[Any], revision: int) -> None:
        for key in self._revisions.keys() - {kv.key for kv in found}:
            self._delete(key, revision)
        for kv in found:
            self._put(kv)
        self._ready.set()

    def _changed(self, event: Event) -> None:
        if event.type == Event.DELETE:
            self._delete(event.kv.key, event.kv.mod_revision)
        else:
            self._put(event.kv)

    def _put(self, kv: Any) -> None:
        key = kv.key
        if self._revisions.get(key, 0) >= kv.mod_revision:
            return
        self._revisions[key] = kv.mod_revision
        if key.startswith(NODES_PREFIX):
            name = node_of_key(key)
            node = ConsulNode.decode(name, kv.value, kv.create_revision, kv.mod_revision)
            self._set(name, node, kv.mod_revision)
        elif key.startswith(_TTL) and kv.lease:
            ttl_s = int(kv.value) if kv.value.isdigit() and len(kv.value) < 10 else 0
            self._leases[_names(key)] = _Lease(kv.lease, ttl_s)

    def _delete(self, key: bytes, revision: int) -> None:
        if not 0 < self._revisions.get(key, 0) <= revision:
            return
        del self._revisions[key]
        if key.startswith(NODES_PREFIX):
            self._set(node_of_key(key), None, revision)
        elif key.startswith(_TTL):
            self._leases.pop(_names(key), None)
            self.expired[_names(key)] = None
            self.expired_event.set()

    def _set(self, name: str, node: ConsulNode | None, revision: int) -> None:
        before = self.nodes.pop(name, None)
        if node is not None:
            self.nodes[name] = node
        self._on_change(before, node, revision)

    async def refresh(self, name: str) -> None:
        """Reads a node directly from the store, in case the watch lags behind."""
        key = node_key(name)
        request = RangeRequest(key=key, serializable=True)
        result: ReadResult = await awaited(lambda done: self._member.range(request, done))
        self._apply_read(key, RangeResponse.FromString(result.body), result.revision)

    def _apply_read(self, key: bytes, found: RangeResponse, revision: int) -> None:
        """Applies the result of reading a key, which may be empty."""
        if found.kvs:
            self._put(found.kvs[0])
        else:
            self._delete(key, revision)

    # ---- updating nodes ------------------------------------------------------------------

    async def change(self, name: str, change: NodeUpdate) -> ConsulNode | None:
        """Updates a node's record with compare-and-swap, retrying on conflict."""
        key = node_key(name)
        for _ in range(limits.NODE_ATTEMPTS):
            before = self.nodes.get(name)
            after = change(before)
            if after == before:
                return before
            request = TxnRequest(
                compare=[unchanged(key, before.revision if before is not None else 0)],
                success=[delete_op(key) if after is None else put_op(key, after.encode())],
                failure=[RequestOp(request_range=RangeRequest(key=key))],
            )
            try:
                revision, body = await submit(self._member, CommandKind.TXN, request)
                result = TxnResponse.FromString(body)
                if not result.succeeded:
                    # The in-memory copy is stale.
                    self._apply_read(key, result.responses[0].response_range, revision)
                    continue
            except EtcdError as error:
                if error != NO_SPACE or after is None or not _is_health_change(before, after):
                    raise
                detach(error)
                expected = before.revision if before is not None else 0
                revision = await put_in_reserve(self._member, key, after.encode(), expected)
                if not revision:
                    await self.refresh(name)
                    continue
            if after is None:
                self._delete(key, revision)
                return None
            # Apply the change now: the next request must see it, and the watch event comes later.
            created = before.created if before is not None else revision
            after = replace(after, created=created, revision=revision)
            self._revisions[key] = revision
            self._set(name, after, revision)
            return after
        raise CONTENDED

    # ---- TTL checks ------------------------------------------------------------------------

    async def report(
        self, node: str, check_id: str, ttl_s: int, *, registered: bool = False
    ) -> None:
        """Records an update of a TTL check and restarts its TTL.

        A check that is already `registered` can recover even while the store is full.
        """
        key = _TTL + _quote(node) + b"/" + _quote(check_id)
        current = self._leases.get((node, check_id))
        if current is None:
            permit_key(self._member, key)
        elif await self._lease_client.renew(current.id, key) and current.ttl_s == ttl_s:
            return
        value = str(ttl_s).encode()
        try:
            async with self._lease_client.granted(ttl_s) as lease:
                request = TxnRequest(success=[put_op(key, value, lease)])
                revision, _ = await submit(self._member, CommandKind.TXN, request)
        except EtcdError as error:
            if error != NO_SPACE or not registered:
                raise
            detach(error)
            lease = self._member.new_lease_id()
            revision = await put_in_reserve(self._member, key, value, lease=lease, ttl_s=ttl_s)
            if not revision:
                raise CONTENDED from None
        self._revisions[key] = revision
        self._leases[node, check_id] = _Lease(lease, ttl_s)
        if current is not None:
            await self._lease_client.revoke(current.id)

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


def _is_health_change(before: ConsulNode | None, after: ConsulNode) -> bool:
    """Returns whether only maintenance mode or the status of existing checks changes."""
    old = before or ConsulNode(after.name, after.name)
    statuses = [[check.status for check in node.checks] for node in (old, after)]
    return (
        replace(after, checks=old.checks, maintenance=old.maintenance) == old
        and [each.definition for each in old.checks] == [each.definition for each in after.checks]
        and (statuses[0] != statuses[1] or (old.maintenance is None) != (after.maintenance is None))
        and len(after.encode()) <= len(old.encode()) + GROWTH_BYTES_MAX
    )


def _names(key: bytes) -> tuple[str, str]:
    """Extracts the node name and check ID from a TTL check's key."""
    name, _, check_id = key.removeprefix(_TTL).partition(b"/")
    return _unquote(name), _unquote(check_id)


def _quote(name: str) -> bytes:
    return quote(name, safe="", errors="surrogateescape").encode()


def _unquote(name: bytes) -> str:
    return unquote(name.decode("ascii", "replace"), errors="surrogateescape")
