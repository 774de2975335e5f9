"""The standard gRPC health service. The empty service name refers to the whole server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvstore.store.node.node import Node


class HealthService(GrpcService):
    """Reports SERVING until the member starts shutting down."""

    path = "/grpc.health.v1.Health/"

    def __init__(self, node: Node, interceptors: Interceptors) -> None:
        super().__init__(node, interceptors)
        self._serving = True
        self._watchers: set[asyncio.Event] = set()

    def set_serving(self, serving: bool) -> None:
        """Sets the serving status and notifies watchers."""
        self._serving = serving
        for changed in self._watchers:
            changed.set()

    @rpc("Check")
    async def check(self, request: HealthCheckRequest, _call: Call) -> HealthCheckResponse:
        """Returns the serving status, or fails with NOT_FOUND for an unknown service.

        The service `leader` also requires a leader, except during an ordinary election.
        """
        if request.service == "leader":
            return self._response(self._serving and not self._node.cluster.is_isolated)
        if request.service:
            raise EtcdError(Code.NOT_FOUND, "unknown service")
        return self._response(self._serving)

    @rpc("Watch")
    async def watch(self, request: HealthCheckRequest, _call: Call) -> AsyncIterator[bytes]:
        """Streams the current status and every change. The stream stays open for an unknown
        service, which could appear later."""
        changed = asyncio.Event()
        if request.service:
            yield serialize(HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN))
            await changed.wait()
        self._watchers.add(changed)
        try:
            sent: bool | None = None
            while True:
                if sent != self._serving:
                    sent = self._serving
                    yield serialize(self._response(sent))
                    continue
                await changed.wait()
                changed.clear()
        finally:
            self._watchers.discard(changed)

    def _response(self, serving: bool) -> HealthCheckResponse:
        kind = HealthCheckResponse
        return kind(status=kind.SERVING if serving else kind.NOT_SERVING)
