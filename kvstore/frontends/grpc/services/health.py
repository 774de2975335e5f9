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
from kvstore.store.member.member import Member


class HealthService(GrpcService):
    """Reports SERVING until the member starts shutting down."""

    path = "/grpc.health.v1.Health/"

    def __init__(self, member: Member, interceptors: Interceptors) -> None:
        super().__init__(member, interceptors)
        self.stopping = asyncio.Event()
        """The daemon sets it when the shutdown begins."""

    @rpc("Check")
    async def check(self, request: HealthCheckRequest, _call: Call) -> HealthCheckResponse:
        """Returns the serving status, or fails with NOT_FOUND for an unknown service.

        The service `leader` also requires a leader, except during an ordinary election.
        """
        if request.service == "leader":
            return _response(not self.stopping.is_set() and not self._member.cluster.is_isolated)
        if request.service:
            raise EtcdError(Code.NOT_FOUND, "unknown service")
        return _response(not self.stopping.is_set())

    @rpc("Watch")
    async def watch(self, request: HealthCheckRequest, _call: Call) -> AsyncIterator[bytes]:
        """Streams the current status and every change. The stream stays open for an unknown
        service, which could appear later."""
        if request.service:
            yield serialize(HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN))
        else:
            if not self.stopping.is_set():
                yield serialize(_response(True))
                await self.stopping.wait()
            yield serialize(_response(False))
        await asyncio.Event().wait()


def _response(serving: bool) -> HealthCheckResponse:
    status = HealthCheckResponse.SERVING if serving else HealthCheckResponse.NOT_SERVING
    return HealthCheckResponse(status=status)
