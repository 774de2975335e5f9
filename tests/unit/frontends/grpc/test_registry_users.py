"""Registry permissions: registering needs write permission on the instance's key, and lookups need
read permission."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2, tokens_pb2
from kvstore.store.member.users import MEMBER, AuthChange
from tests.support import token_kinds
from tests.support.event_loops import in_real_time
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.serving import UNLIMITED, transport
from tests.unit.registry.cluster import registry_cluster

DENIED = "etcdserver: permission denied"


class Caller:
    """Makes calls as one user."""

    def __init__(self, channel: Any, token: str = "") -> None:
        self.channel = channel
        self.metadata = (("token", token),) if token else ()

    async def auth(self, name: str, /, **fields: Any) -> Any:
        short = name if name.startswith("Auth") else f"Auth{name}"
        request = getattr(rpc_pb2, f"{short}Request")(**fields).SerializeToString()
        method = self.channel.unary_unary(f"/etcdserverpb.Auth/{name}")
        response = await method(request, metadata=self.metadata)
        return getattr(rpc_pb2, f"{short}Response").FromString(response)

    async def __call__(self, name: str, /, **fields: Any) -> Any:
        request = getattr(pb, f"{name}Request")(**fields).SerializeToString()
        method = self.channel.unary_unary(f"/kvstore.registry.v1.Registry/{name}")
        response = await method(request, metadata=self.metadata, timeout=10)
        return getattr(pb, f"{name}Response").FromString(response)

    async def register(self, service: str, number: int) -> str:
        """Registers an instance. Returns "OK" or the error message."""
        name = pb.InstanceName(service=service, id=f"{service}-{number}")
        instance = pb.Instance(name=name, address=f"10.0.0.{number}:80", ttl_s=60)
        return await outcome(self("Register", instance=instance))


async def outcome(call: Any) -> str:
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.details() or ""
    return "OK"


async def two_services(channel: Any) -> dict[str, Caller]:
    """Creates root and one user per service, with read and write permission on it."""
    callers = {}
    caller = Caller(channel)
    for user in ("root", "payment", "search"):
        await caller.auth("UserAdd", name=user, password=user)
        if user != "root":
            await caller.auth("RoleAdd", name=user)
            prefix = f"/kvstore/services/default/{user}".encode()
            perm = {"permType": "READWRITE", "key": prefix + b"/", "range_end": prefix + b"0"}
            await caller.auth("RoleGrantPermission", name=user, perm=perm)
        await caller.auth("UserGrantRole", user=user, role=user)
    await caller.auth("AuthEnable")
    for user in ("root", "payment", "search"):
        token = (await caller.auth("Authenticate", name=user, password=user)).token
        if token_kinds.KIND == "long-lived" and user != "root":
            request = token_kinds.create_request(user).SerializeToString()
            create = channel.unary_unary(token_kinds.CREATE)
            response = await create(request, metadata=callers["root"].metadata)
            token = tokens_pb2.CreateTokenResponse.FromString(response).secret
        callers[user] = Caller(channel, token)
    return callers


@in_real_time("uses grpcio")
async def test_each_user_can_access_only_their_service(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as made:
        registry = made.registries["a"]
        table = build_api(registry.member, registry.service, token_kinds.logins()).table
        front = transport(table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        async with grpc.aio.insecure_channel(address, options=UNLIMITED) as channel:
            callers = await two_services(channel)
            payment, search = callers["payment"], callers["search"]
            # These are batched together, but each is checked against its sender's permissions.
            together = [
                caller.register(service, number)
                for number in range(1, 6)
                for caller in (payment, search)
                for service in ("payment", "search")
            ]
            outcomes = await asyncio.gather(*together)
            assert outcomes == ["OK", DENIED, DENIED, "OK"] * 5

            service = pb.ServiceName(service="payment")
            assert len((await payment("GetInstances", service=service)).instances) == 5
            assert await outcome(search("GetInstances", service=service)) == DENIED
            listed = await payment("ListServices")
            assert [each.name.service for each in listed.services] == ["payment"]
            assert len((await callers["root"]("ListServices")).services) == 2
            strays = [f"/kvstore/services/default/{each}/no/id" for each in ("payment", "search")]
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            for key in strays:
                request = rpc_pb2.PutRequest(key=key.encode()).SerializeToString()
                await put(request, metadata=callers["root"].metadata)
            for user, seen in (("root", strays), ("payment", strays[:1]), ("search", strays[1:])):
                listed = await callers[user]("ListServices", namespace="default", prefix=f"{user}/")
                assert [each.key for each in listed.strays] == seen
            name = pb.InstanceName(service="payment", id="payment-1")
            assert list((await payment("Heartbeat", instances=[name])).ttl_s) == [60]
            assert await outcome(search("Heartbeat", instances=[name])) == DENIED
            assert await outcome(search("Deregister", name=name)) == DENIED

            watching = channel.unary_stream("/kvstore.registry.v1.Registry/Watch")
            request = pb.WatchRequest(service=service).SerializeToString()
            watch = watching(request, metadata=payment.metadata)
            assert pb.WatchResponse.FromString(await watch.read()).is_snapshot
            await callers["root"].auth("UserRevokeRole", name="payment", role="payment")
            if token_kinds.KIND == "jwt":  # the change has outdated all tokens
                for user, caller in callers.items():
                    token = (await caller.auth("Authenticate", name=user, password=user)).token
                    caller.metadata = (("token", token),)
            assert await outcome(payment("Deregister", name=name)) == DENIED
            assert await outcome(callers["root"]("Deregister", name=name)) == "OK"
            with pytest.raises(grpc.aio.AioRpcError, match=DENIED):
                await watch.read()
        await front.stop(0)


@pytest.mark.patches
@in_real_time("uses grpcio")
async def test_read_that_races_with_enabling_auth_is_denied(tmp_path: Path) -> None:
    """Authentication is disabled when the call starts and enabled by the time it has a result."""
    async with registry_cluster(tmp_path, "a") as made:
        registry = made.registries["a"]
        service = registry.service
        users = registry.member.users
        read = service.instances

        async def read_later(*args: Any, **options: Any) -> Any:
            await users.change(AuthChange.ENABLE, b"", MEMBER)
            return await read(*args, **options)

        service.instances = read_later  # type: ignore[method-assign]
        front = transport(build_api(registry.member, service, token_kinds.logins()).table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        async with grpc.aio.insecure_channel(address, options=UNLIMITED) as channel:
            caller = Caller(channel)
            await caller.auth("UserAdd", name="root", password="root")
            await caller.auth("UserGrantRole", user="root", role="root")
            pending = caller("GetInstances", service=pb.ServiceName(service="s"), linearizable=True)
            assert await outcome(pending) == "etcdserver: user name is empty"
        await front.stop(0)
