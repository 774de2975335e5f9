"""A scriptable xDS client and an in-process xDS server for tests."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
from envoy.service.discovery.v3 import discovery_pb2 as ads

from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.registry.registry import Registry
from tests.support import token_kinds
from tests.support.in_process.apis import build_api
from tests.support.in_process.mesh_services import proxy_services
from tests.unit.frontends.grpc.serving import UNLIMITED, transport
from tests.unit.registry.cluster import registry_cluster
from tests.unit.store.member.nodes import put

__all__ = ("Client", "Served", "register", "served")

SERVICE = "/envoy.service.discovery.v3.AggregatedDiscoveryService"
KINDS = {kind.rpartition(".")[2]: kind for kind in ResourceType}
KINDS["Secret"] = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"


class Client:
    """One xDS stream. Types are given by their short names, such as `Cluster` or
    `ClusterLoadAssignment`."""

    def __init__(self, channel: Any, *, sotw: bool = False, token: str = "") -> None:
        name = "StreamAggregatedResources" if sotw else "DeltaAggregatedResources"
        metadata = (("token", token),) if token else ()
        self._request = ads.DiscoveryRequest if sotw else ads.DeltaDiscoveryRequest
        self._response = ads.DiscoveryResponse if sotw else ads.DeltaDiscoveryResponse
        self._sotw = sotw
        self._call = channel.stream_stream(f"{SERVICE}/{name}")(metadata=metadata)

    async def send(
        self, kind: str, *names: str, node: str = "", error: str = "", **extra: Any
    ) -> None:
        """Sends a request. With `node`, keyword arguments form its `kvstore` metadata; otherwise
        they are request fields."""
        message = self._request(type_url=KINDS[kind])
        if node:
            message.node.id = node
            message.node.user_agent_name = "gRPC C-core" if self._sotw else "envoy"
            message.node.metadata.update({"kvstore": extra})
        else:
            message.MergeFrom(self._request(**extra))
        if error:
            message.error_detail.message = error
        field = "resource_names" if self._sotw else "resource_names_subscribe"
        getattr(message, field).extend(names)
        await self._call.write(message.SerializeToString())

    async def receive(self) -> Any:
        """Returns the next response."""
        message = await asyncio.wait_for(self._call.read(), 10)
        if message is grpc.aio.EOF:
            raise AssertionError(f"{await self._call.code()}: {await self._call.details()}")
        return self._response.FromString(message)

    async def take(self, kind: str) -> list[str]:
        """ACKs the next response, which must be of this type. Returns its resource names, with `-`
        before removed ones."""
        response = await self.receive()
        assert response.type_url == KINDS[kind]
        await self.send(kind, response_nonce=response.nonce)
        gone = () if self._sotw else response.removed_resources
        return [*(each.name for each in response.resources), *(f"-{name}" for name in gone)]

    async def end(self) -> tuple[str, str]:
        """Waits for the server to close the stream, and returns the status code and message."""
        with contextlib.suppress(grpc.aio.AioRpcError):
            while await asyncio.wait_for(self._call.read(), 10) is not grpc.aio.EOF:
                pass
        return (await self._call.code()).name, await self._call.details()

    def cancel(self) -> None:
        self._call.cancel()


class Served:
    """A member that serves xDS."""

    def __init__(self, registry: Registry, api: GrpcApi) -> None:
        self.registry = registry
        self.member = registry.member
        self.api = api
        self.channel: Any = None
        self.discovery = proxy_services(api).discovery


@asynccontextmanager
async def served(directory: Path) -> AsyncIterator[Served]:
    async with registry_cluster(directory, "a") as made:
        registry = made.registries["a"]
        api = build_api(registry.member, registry.service, token_kinds.logins())
        member = Served(registry, api)
        member.discovery.register()
        front = transport(api.table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        try:
            async with grpc.aio.insecure_channel(address, options=UNLIMITED) as channel:
                member.channel = channel
                yield member
        finally:
            await front.stop(0)


async def register(served: Served, service: str, number: int = 1, **fields: Any) -> int:
    """Registers an instance of a service in the namespace `shop`."""
    value = {"address": f"10.0.0.{number}", "port": 8080, "status": "UP", **fields}
    key = f"/kvstore/services/shop/{service}/{number}".encode()
    return await put(served.member, key, json.dumps(value).encode())
