"""The operations of the API that do more than forward a call, on real members."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.api.context import ExtensionContext
from kvstore.api.tcp_listener import TcpListener
from kvstore.errors import LEASE_NOT_FOUND, EtcdError
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.frontends.grpc.keys import put_op, unchanged
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    WatchResponse,
)
from kvstore.registry.write_path import ConflictError
from kvstore.store.member.callbacks import awaited
from kvstore.store.statemachine import MEMBER
from tests.support.builds import environment
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import context_of
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import payment, registry_cluster


@asynccontextmanager
async def contexts(directory: Path, *names: str) -> AsyncIterator[list[ExtensionContext]]:
    async with registry_cluster(directory, *names) as cluster:
        yield [context_of(each.member, each.service) for each in cluster.registries.values()]


@on_loop
async def test_writes_are_read_and_watched(tmp_path: Path) -> None:
    async with contexts(tmp_path, "a") as (context,):
        store, woken = context.store, asyncio.Event()
        since, stream = store.watch([(b"a", b"")], woken.set)
        revision = (await store.write(PutRequest(key=b"a", value=b"1"), MEMBER)).revision
        assert revision == since + 1 == store.revision
        await woken.wait()
        responses = map(WatchResponse.FromString, stream.take(10, 10_000))
        assert [event.kv.value for each in responses for event in each.events] == [b"1"]
        stream.close()

        await store.write(TxnRequest(success=[put_op(b"b", b"2")]), MEMBER)
        await store.write(DeleteRangeRequest(key=b"a"), MEMBER)
        requests = [RangeRequest(key=b"a"), RangeRequest(key=b"b")]
        read_at, found = await store.ranges(requests, linearizable=True)
        assert (read_at, [each.count for each in found]) == (revision + 2, [0, 1])
        assert (await store.range(requests[1])).kvs[0].value == b"2"
        for copies in (0, 2):
            keys = store.read_async(lambda view: view.keys(b"b"), linearizable=True, copies=copies)
            assert await keys == [b"b"]


@on_loop
async def test_a_transaction_whose_condition_fails_has_no_revision(tmp_path: Path) -> None:
    async with contexts(tmp_path, "a") as (context,):
        store, term = context.store, context.member.term
        create = TxnRequest(compare=[unchanged(b"k", 0)], success=[put_op(b"k", b"")])
        payload = create.SerializeToString()
        assert await store.transact(payload, MEMBER, term + 1) == 0
        assert await store.transact(payload, MEMBER, term) == store.revision
        assert await store.transact(payload, MEMBER) == 0
        on_ended_lease = TxnRequest(success=[put_op(b"k", b"", store.new_lease_id())])
        assert await store.transact(on_ended_lease.SerializeToString(), MEMBER) == 0
        with pytest.raises(EtcdError, match=LEASE_NOT_FOUND.message):
            await store.write(on_ended_lease, MEMBER)


@on_loop
async def test_a_lease_is_renewed_until_it_is_revoked(tmp_path: Path) -> None:
    async with contexts(tmp_path, "a") as (context,):
        store = context.store
        lease = store.new_lease_id()
        await store.grant(lease, 60, MEMBER)
        assert store.has_lease(lease) and await store.renew(lease, None)
        assert await store.keep_alive_async(lease) == 60
        assert await awaited(lambda done: store.keep_many_alive([lease, 1], done)) == [60, 0]
        assert 0 < await store.remaining_ttl_s(lease) <= 60
        for _ in range(2):
            await store.revoke(lease, MEMBER)
        assert not store.has_lease(lease)
        assert not await store.renew(lease, None)


@on_loop
async def test_an_instance_is_changed_again_after_a_conflict(tmp_path: Path) -> None:
    async with contexts(tmp_path, "a") as (context,):
        registry, instance = context.registry, payment(1, ttl_s=60)
        assert not await registry.heartbeat(instance.name, permitted=False)
        attempts = []

        async def attempt() -> bool:
            attempts.append(registry.revision_of(instance.name))
            if len(attempts) == 1:
                raise ConflictError
            return (await registry.register(instance, only_at=attempts[-1])).created

        assert await registry.change_instance(instance.name, attempt, revives=True)
        assert attempts == [0, 0]
        assert await registry.heartbeat(instance.name, permitted=False)


@on_loop
async def test_a_peer_without_the_method_has_no_response(tmp_path: Path) -> None:
    async def double(request: Any) -> Any:
        return 2 * request

    async with contexts(tmp_path, "a", "b", "c") as all_contexts:
        first, second, third = (each.member for each in all_contexts)
        await until_async(lambda: len(first.connected_peers) == 2)
        for member in (first, second):
            member.serve_peers("double", double)
        responses = await first.call_peers([first.id, *first.peers], "double", 2, 1.0)
        assert responses == {first.id: 4, second.id: 4, third.id: None}
        assert await first.wait_for_peers(all_contexts[0].store.revision) == []


@on_loop
async def test_a_login_that_is_not_applied_identifies_nobody(tmp_path: Path) -> None:
    async with contexts(tmp_path, "a") as (context,):
        caller = CallerInfo({"token": f"{'a' * 16}.1000"}, "", None)
        assert context.access.identify(caller) is None


@on_loop
async def test_a_tcp_listener_accepts_connections_until_it_is_closed() -> None:
    class Greeter(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            transport.write(b"hello")
            transport.close()

    bound = socket.create_server(("127.0.0.1", 0))
    listener = TcpListener("hello", [(bound, None)], Greeter)
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.ports[False])
    assert await reader.read() == b"hello"
    writer.close()
    listener.close()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", listener.ports[False])


@pytest.mark.integration
def test_the_context_imports_nothing_of_the_member() -> None:
    code = "import sys, kvstore.api.context; print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", code], text=True, env=environment())
    loaded = {name for name in output.split() if name.startswith("kvstore.")}
    assert loaded == {"kvstore.api", "kvstore.api.context"}
