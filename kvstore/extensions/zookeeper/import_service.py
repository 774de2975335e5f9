"""The service that `kvstore import-zookeeper` calls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.api.store import StoreApi
from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import RpcService, rpc
from kvstore.pb import zookeeper_pb2 as pb
from kvstore.store.member.callbacks import awaited
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import RAISE_REVISION
from kvstore.store.statemachine.results import ApplyResult

_REVISION_MAX: Final = 2**52
"""Metrics and JavaScript clients represent revisions exactly only up to twice this."""

type _Importer = Callable[[pb.ImportNodesRequest], Awaitable[pb.ImportNodesResponse]]


class ZooKeeperService(RpcService):
    """Implements kvstore.zookeeper.v1.ZooKeeper."""

    path = "/kvstore.zookeeper.v1.ZooKeeper/"

    def __init__(self, store: StoreApi) -> None:
        self._store = store
        self.importer: _Importer | None = None
        """Set once the member serves ZooKeeper clients."""

    @rpc("ImportNodes")
    async def import_nodes(
        self, request: pb.ImportNodesRequest, _call: Call
    ) -> pb.ImportNodesResponse:
        """Writes nodes with the metadata that they have in another ensemble."""
        if self.importer is None:
            raise EtcdError(
                Code.UNAVAILABLE, "kvstore: cannot import nodes: the member is starting; retry"
            )
        return await self.importer(request)

    @rpc("RaiseRevision")
    async def raise_revision(
        self, request: pb.RaiseRevisionRequest, call: Call
    ) -> pb.RaiseRevisionResponse:
        """Makes new zxids exceed those of another ensemble."""
        store, revision = self._store, request.revision
        if not 0 < revision <= _REVISION_MAX:
            raise EtcdError(
                Code.INVALID_ARGUMENT,
                f"kvstore: cannot raise the revision to {revision}: use 1 to {_REVISION_MAX}",
            )
        if revision <= store.revision:
            return pb.RaiseRevisionResponse(revision=store.revision)
        await store.enable_feature(RAISE_REVISION)
        payload = revision.to_bytes(8)
        result: ApplyResult = await awaited(
            lambda done: store.propose(CommandKind.RAISE_REVISION, payload, done, call.principal)
        )
        return pb.RaiseRevisionResponse(revision=result.revision)
