"""Applies the committed log's ZooKeeper commands to the reference tree."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.store.statemachine.jobs import run
from kvstore.store.statemachine.znodes import payloads, types
from tests.linear.zookeeper_model import Check, Create, Delete, SetAcl, SetData, Tree, Write
from tests.support.zookeeper.frames import EPHEMERAL

__all__ = ("ZnodeHistory",)


class ZnodeHistory:
    """The reference tree and its sessions."""

    def __init__(self) -> None:
        self.tree = Tree()
        self.ended_ns: dict[int, int] = {}
        """The true time at which each session's end was first applied."""
        self._epochs: dict[int, int] = {}
        self._owners: set[int] = set()
        """The sessions that have created an ephemeral node. Each has a key until it is closed."""

    def end(self, lease_ids: Iterable[int], now_ns: int) -> None:
        """Ends the sessions among these leases."""
        for lease_id in lease_ids:
            if self._epochs.pop(lease_id, 0):
                self.ended_ns[lease_id] = now_ns

    def apply(self, payload: bytes, zxid: int, leases: dict[int, int]) -> int:
        """Applies a command to the tree and to `leases`. Returns how many zxids it uses, from
        `zxid` on."""
        request = run(payloads.decode_payload(payload))
        session = request.session_id
        epoch = self._epochs.get(session)
        if isinstance(request, payloads.OpenSession):
            if session in leases:
                return 0
            leases[session], self._epochs[session] = request.ttl_s, zxid
            return 1
        if isinstance(request, payloads.MoveSession):
            if epoch is not None:
                self._epochs[session] = zxid
            return int(epoch is not None)
        if epoch is not None and request.epoch not in (0, epoch):
            return 0
        if isinstance(request, payloads.CloseSession):
            if epoch is not None:
                del leases[session]
            self.tree.delete_ephemerals(zxid, session)
            was_owner = session in self._owners
            self._owners.discard(session)
            return int(was_owner or epoch is not None)
        used = 0
        for operations in request.writes if epoch is not None else ():
            writes = [_write(each) for each in operations]
            if self.tree.write(zxid + used, session, writes, request.identities):
                used += 1
                if any(isinstance(each, Create) and each.flags & EPHEMERAL for each in writes):
                    self._owners.add(session)
        return used


def _write(operation: types.Operation) -> Write:
    if isinstance(operation, types.Create):
        return Create(operation.path, operation.data or b"", operation.flags, operation.acl)
    if isinstance(operation, types.SetData):
        return SetData(operation.path, operation.data or b"", operation.version)
    if isinstance(operation, types.SetAcl):
        return SetAcl(*operation)
    if isinstance(operation, types.Check):
        return Check(*operation)
    assert isinstance(operation, types.Delete), f"no simulated client sends {operation}"
    return Delete(*operation)
