"""The service that `kvstore import-zookeeper` calls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb import zookeeper_pb2 as pb


class ZooKeeperService(GrpcService):
    """Implements kvstore.zookeeper.v1.ZooKeeper."""

    path = "/kvstore.zookeeper.v1.ZooKeeper/"

    importer: Callable[[pb.ImportNodesRequest], Awaitable[pb.ImportNodesResponse]] | None = None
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
