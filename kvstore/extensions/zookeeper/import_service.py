"""The service that `kvstore import-zookeeper` calls.

It is always registered, so that metrics, tracing and the audit log cover it like any other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb import zookeeper_pb2 as pb

__all__ = ("ZooKeeperService",)


class ZooKeeperService(GrpcService):
    """Implements kvstore.zookeeper.v1.ZooKeeper."""

    path = "/kvstore.zookeeper.v1.ZooKeeper/"

    importer: Callable[[pb.ImportNodesRequest], Awaitable[pb.ImportNodesResponse]] | None = None
    """The ZooKeeper front end sets this, if it is enabled."""

    @rpc("ImportNodes")
    async def import_nodes(
        self, request: pb.ImportNodesRequest, _call: Call
    ) -> pb.ImportNodesResponse:
        """Writes nodes with the metadata that they have in another ensemble."""
        if self.importer is None:
            raise EtcdError(
                Code.UNIMPLEMENTED,
                "kvstore: cannot import nodes: use a member that runs with --listen-zookeeper",
            )
        return await self.importer(request)
