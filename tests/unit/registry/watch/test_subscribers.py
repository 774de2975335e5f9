"""Tests waiting for subscribers' acknowledgments across members."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import Code, EtcdError
from kvstore.model.names import InstanceName, ServiceName
from kvstore.pb import rpc_pb2
from kvstore.registry.registry import Registry
from kvstore.registry.selection import HEALTHY, Selection
from kvstore.registry.watch.feeds import Batch, Scope, Subscriber
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import PAYMENT, RegistryCluster, payment, registry_cluster
from tests.unit.store.member.nodes import put, running

ONE = InstanceName(*PAYMENT, "payment-1")


class Client:
    """A subscriber that optionally acknowledges each batch."""

    def __init__(self, registry: Registry, id_: str, scope: Scope, *, acks: bool) -> None:
        self._registry = registry
        self.id = id_
        self._scope = scope
        self._acks = acks
        self.subscriber: Subscriber | None = None
        self._task: asyncio.Task[None] | None = None

    async def begin(self, selection: Selection = HEALTHY) -> Client:
        watching = self._registry.service.watching
        self.subscriber = await watching.subscribe(self._scope, selection, id_=self.id)
        first = await self.subscriber.next()
        self._ack(first.revision, always=True)
        self._task = asyncio.create_task(self._go_on(self.subscriber))
        return self

    async def _go_on(self, subscriber: Subscriber) -> None:
        while True:
            result = await subscriber.next()
            if isinstance(result, Batch):
                self._ack(result.revision)

    def _ack(self, revision: int, *, always: bool = False) -> None:
        if self.id and (self._acks or always):
            assert self._registry.service.subscribers.ack(self.id, self._scope, revision)

    async def leave(self) -> None:
        assert self._task is not None
        assert self.subscriber is not None
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        self.subscriber.close()


async def client(
    registry: Registry,
    id_: str,
    scope: Scope = PAYMENT,
    *,
    acks: bool = True,
    selection: Selection = HEALTHY,
) -> Client:
    return await Client(registry, id_, scope, acks=acks).begin(selection)


def slow(number: int = 1, **fields: Any) -> Any:
    return payment(number, ttl_s=20, grace_s=30, **fields)


async def leave(*clients: Client) -> None:
    for each in clients:
        await each.leave()


@on_loop
async def test_all_members_are_queried_and_non_acking_clients_are_counted(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        a, b, c = cluster.registries.values()
        await a.service.register(slow())
        for registry in (b, c):
            await registry.service.instances(PAYMENT, linearizable=True)
        clients = [
            await client(a, "one"),
            await client(b, "two"),
            await client(c, "all", "default"),
            await client(b, ""),
            await client(c, "other", ServiceName("default", "search"), acks=False),
        ]
        c.service.subscribers.non_acking["dns"] = lambda service: int(service == PAYMENT)
        stream = b.member.kv.watches.open(lambda: None)
        create = rpc_pb2.WatchCreateRequest(
            key=b"/kvstore/services/", range_end=b"/kvstore/services0"
        )
        stream.request(rpc_pb2.WatchRequest(create_request=create))
        removed = await b.service.deregister(ONE, wait_s=5)
        result = removed.acknowledged
        assert result is not None
        assert result.complete
        assert result.acknowledged == 3
        assert result.waited_ms < 2_000
        assert result.cannot_acknowledge == {"watch without id": 1, "etcd watch": 1, "dns": 1}
        await leave(*clients)
        stream.close()


@on_loop
async def test_laggards_are_named_with_their_member(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        a, b = cluster.registries.values()
        registered = (await a.service.register(slow())).entry.revision
        await b.service.instances(PAYMENT, linearizable=True)
        clients = [await client(a, "good"), await client(b, "lazy", acks=False)]
        result = (await a.service.deregister(ONE, wait_s=0.3)).acknowledged
        assert result is not None
        assert (result.complete, result.acknowledged) == (False, 1)
        (laggard,) = result.laggards
        assert (laggard.id, laggard.member_id, laggard.member_name) == (
            "lazy",
            b.member.member_id,
            "b",
        )
        assert laggard.acked_revision == registered
        assert 250 <= result.waited_ms < 1_500
        await leave(*clients)


@on_loop
async def test_unaffected_or_disconnected_subscribers_are_not_awaited(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        service = registry.service
        await service.register(slow())
        tagged = await client(registry, "tagged", acks=False, selection=Selection(tags=("x",)))
        leaves = await client(registry, "leaves", acks=False)
        waiting = asyncio.create_task(service.drain(PAYMENT, wait_s=5))
        await until_async(lambda: service.subscribers._waiting)
        await leaves.leave()
        result = (await waiting).acknowledged
        assert result is not None
        assert (result.complete, result.acknowledged) == (True, 1)
        assert result.waited_ms < 2_000
        # Draining a drained instance waits for the original change.
        late = await client(registry, "late")
        result = (await service.drain(PAYMENT, "payment-1", wait_s=1)).acknowledged
        assert result is not None
        assert result.acknowledged == 2
        await leave(tagged, late)


@on_loop
async def test_unreachable_member_is_reported(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        follower = await cluster.follower()
        await follower.service.register(slow())
        leader = await cluster.leader()
        others = [each for each in cluster.registries.values() if each not in (follower, leader)]
        (away,) = others
        await away.stop()
        await away.member.stop()
        result = (await follower.service.deregister(ONE, wait_s=0.5)).acknowledged
        assert result is not None
        assert not result.complete
        assert result.silent_members == [away.member.member_id]


@on_loop
async def test_restarted_member_waits_for_subscribers_to_reconnect(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"from", b"before")
    async with running(tmp_path, "a") as nodes:
        cluster = RegistryCluster(nodes)
        registry = await cluster.add("a")
        await registry.service.register(slow())
        result = (await registry.service.drain(PAYMENT, "payment-1", wait_s=1)).acknowledged
        assert result is not None
        assert result.silent_members == [registry.member.member_id]
        draining = asyncio.ensure_future(
            registry.service.drain(PAYMENT, "payment-1", undo=True, wait_s=10)
        )
        await asyncio.sleep(2)
        late = await client(registry, "late")
        result = (await draining).acknowledged
        assert result is not None
        assert (result.acknowledged, result.complete) == (1, True)
        await leave(late)
        await registry.stop()


@on_loop
async def test_invalid_acknowledgments(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        subscribers = registry.service.subscribers
        one = await client(registry, "one")
        assert not subscribers.ack("missing", PAYMENT, 1)
        assert not subscribers.ack("one", "default", 1)
        with pytest.raises(EtcdError, match="is in the future") as raised:
            subscribers.ack("one", PAYMENT, 10**6)
        assert raised.value.code is Code.OUT_OF_RANGE
        for request in (None, [], ["a", "b", b"k", 1, "x"]):
            with pytest.raises(EtcdError):
                await subscribers._wait_locally(request)
        await one.leave()


@on_loop
async def test_unacknowledged_batches_are_bounded(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        lazy = await client(registry, "lazy", acks=False)
        subscriber = lazy.subscriber
        assert subscriber is not None
        for revision in range(10, 2_000):
            subscriber.expect_ack(Batch(revision, revision, None))
        assert len(subscriber._unacked) <= 256
        assert subscriber.has_acked(9)
        assert not subscriber.has_acked(10)
        subscriber.ack(1_000)
        assert subscriber.has_acked(1_000)
        assert not subscriber.has_acked(1_001)
        subscriber.ack(1_999)
        assert subscriber.has_acked(5_000)
        await lazy.leave()
