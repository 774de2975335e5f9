"""Tests that channel pools reuse channels and close them after their instances leave."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from inspect import isawaitable

import grpc
import pytest

from kvstore.client.registry import (
    HEALTHY,
    AsyncChannelPool,
    ChannelPool,
    Instance,
    RegistryHeader,
    Update,
)
from kvstore.client.registry.resolving import ResolverBase, ResolverOptions
from tests.support.client.clock import Clock
from tests.support.event_loops import in_real_time, on_loop
from tests.support.ports import free_ports
from tests.support.time_limits import within_s


class Channel:
    def __init__(self, target: str) -> None:
        self.target = target
        self.closed = False

    def close(self) -> None:
        self.closed = True


class AwaitedChannel(Channel):
    async def close(self) -> None:  # type: ignore[override]
        self.closed = True


def instance(id: str, created: int = 1) -> Instance:
    return Instance(
        service="s",
        id=id,
        address="h",
        ports={"grpc": 1, "admin": 2},
        create_revision=created,
    )


def resolver_of(*instances: Instance) -> ResolverBase:
    resolver = ResolverBase("default", "s", HEALTHY, ResolverOptions.make())
    set_instances(resolver, *instances)
    return resolver


def set_instances(resolver: ResolverBase, *instances: Instance) -> None:
    revision = resolver.view.revision + 1
    resolver._apply_update(Update(RegistryHeader(), revision, is_snapshot=True, snapshot=instances))


def test_channel_is_closed_after_linger_time() -> None:
    clock = Clock()
    a, b = instance("a"), instance("b")
    resolver = resolver_of(a, b)
    pool = ChannelPool(resolver, Channel, port="admin", linger_s=5, clock=clock)
    channel = pool.channel(a)
    assert channel.target == "h:2"
    assert pool.channel(a) is channel
    set_instances(resolver, b)
    clock.now = 4.9
    pool.channel(b)
    assert not channel.closed
    clock.now = 5.0
    pool.channel(b)
    assert channel.closed


def test_returning_instance_keeps_its_channel() -> None:
    clock = Clock()
    a, b = instance("a"), instance("b")
    resolver = resolver_of(a, b)
    pool = ChannelPool(resolver, Channel, linger_s=5, clock=clock)
    channel = pool.channel(a)
    set_instances(resolver, b)
    set_instances(resolver, a, b)
    clock.now = 9.0
    assert pool.channel(a) is channel
    # A new registration may be a different process, so it gets a new channel.
    again = instance("a", created=7)
    set_instances(resolver, again, b)
    assert pool.channel(again) is not channel
    pool.close()
    assert channel.closed
    assert not resolver._callbacks  # otherwise the resolver would keep the pool alive


@on_loop
async def test_asyncio() -> None:
    clock = Clock()
    a, b = instance("a"), instance("b")
    resolver = resolver_of(a, b)
    pool = AsyncChannelPool(resolver, AwaitedChannel, linger_s=1, clock=clock)
    first, second = pool.channel(a), pool.channel(b)
    set_instances(resolver, b)
    clock.now = 2.0
    pool.channel(b)
    await asyncio.sleep(0)
    assert first.closed
    assert not second.closed
    await pool.close()
    assert second.closed
    assert not resolver._callbacks


@pytest.mark.parametrize("kind", [ChannelPool, AsyncChannelPool])
@in_real_time("uses grpcio")
async def test_instance_that_returns_is_reached_despite_the_backoff(kind) -> None:
    module = grpc if kind is ChannelPool else grpc.aio
    backoff = ("grpc.initial_reconnect_backoff_ms", 120_000)
    options = [backoff, ("grpc.use_local_subchannel_pool", 1)]
    clock, (port,) = Clock(), free_ports(1)
    one = Instance(service="s", id="a", address="127.0.0.1", ports={"grpc": port})
    pool = kind(resolver_of(one), lambda it: module.insecure_channel(it, options), clock=clock)

    async def settled(result):
        return await result if isawaitable(result) else result

    async def status():
        await asyncio.sleep(0.05)
        clock.now += 1
        with pytest.raises(grpc.RpcError) as failure:
            await settled(pool.channel(one).unary_unary("/none/None")(b""))
        return failure.value.code()

    first = pool.channel(one)
    assert {await status() for _ in range(12)} == {grpc.StatusCode.UNAVAILABLE}
    assert pool.channel(one) is first  # whose calls fail at once
    server = grpc.server(ThreadPoolExecutor(1))
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    try:
        async with asyncio.timeout(within_s(5)):
            while await status() is not grpc.StatusCode.UNIMPLEMENTED:
                pass
    finally:
        await settled(pool.close())
        server.stop(0).wait()
