"""Connections and requests are freed by reference counting, without the garbage collector.

A member almost never collects its oldest generation (see `GC_THRESHOLDS`), so a long-lived
connection that ends in a reference cycle would stay in memory indefinitely.
"""

from __future__ import annotations

import asyncio
import gc
import select
import weakref
from collections import Counter
from contextlib import closing
from pathlib import Path
from types import FunctionType

import pytest

from benchmarks.company.xds_clients import PORT, Proxy, ProxylessClient
from kvstore.client import Client
from kvstore.client.registry import Instance
from kvstore.errors import TIMEOUT, EtcdError
from kvstore.extensions.consul.http.filtering import CHECKS, read_filter
from kvstore.model.names import InstanceName
from kvstore.store.member import applier
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.worker import ThreadWorker
from kvstore.store.statemachine.apply import ApplyBatch
from kvstore.store.storage.errors import CopyCanceledError
from tests.support.event_loops import on_loop
from tests.support.time_limits import within_s
from tests.unit.extensions.consul.api import serving
from tests.unit.server.in_process import Log, run
from tests.unit.server.test_daemon import address, log  # noqa: F401
from tests.unit.store.peers.harness import PeerGroup

MEMBER_PACKAGES = (
    "kvstore.frontends",
    "kvstore.extensions",
    "kvstore.registry",
    "kvstore.store",
    "raft",
)


def use_and_disconnect(endpoint: str, keep: list[object]) -> None:
    """Makes unary, server-streaming and bidirectional calls, and closes their connections.

    The proxies' connections are added to `keep`, because they use the member's header decoder.
    """
    instance = Instance(service="web", id="i", address="10.0.0.1", ports={"main": PORT}, ttl_s=600)
    with Client(endpoint) as client, client.watch("key") as watch:
        client.put("key", "", lease=client.lease_grant(600).id)
        assert watch.get(timeout=within_s(10)).events
        with client.registry.watch("web", subscriber="subscriber"):
            client.registry.register_instance(instance)
            client.registry.heartbeat(instances=[InstanceName("default", "web", "i")])
    for kind in (Proxy, ProxylessClient):
        proxy = kind(1, "web", ["web"])
        with closing(proxy.connect(int(endpoint.rpartition(":")[2]))) as connection:
            keep.append(connection)
            while proxy.missing:
                assert select.select([connection], [], [], within_s(10))[0], proxy.missing
                connection.receive()
                proxy.process_responses()


def young_garbage() -> Counter[str]:
    """Counts the member's objects and closures in unreachable cycles of the youngest generation."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect(0)
        kinds = [each if type(each) is FunctionType else type(each) for each in gc.garbage]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    names = (f"{kind.__module__}.{kind.__qualname__}" for kind in kinds)
    return Counter(name for name in names if name.startswith(MEMBER_PACKAGES))


def test_closed_connections_leave_no_cycles(log: Log, tmp_path: Path) -> None:  # noqa: F811
    keep: list[object] = []

    async def visit(log: Log) -> None:
        await asyncio.to_thread(use_and_disconnect, address(log), keep)  # starts lazy components
        gc.disable()
        gc.collect(0)
        await asyncio.to_thread(use_and_disconnect, address(log), keep)

    try:
        # Shutdown waits until all connections have closed.
        assert run(log, tmp_path, visit=visit, uvloop=True) == 0
        assert young_garbage() == {}
    finally:
        gc.enable()


@pytest.mark.parametrize("source", ["thread", "callback"])
@on_loop
async def test_an_awaited_error_leaves_no_cycle(source: str) -> None:
    """A busy member cancels the verification of its store every minute."""

    def verify() -> None:
        raise CopyCanceledError(Path("store.mdb"))

    def time_out(done: Done[None]) -> None:
        asyncio.get_running_loop().call_soon(done, None, TIMEOUT)

    worker = ThreadWorker("copies")
    gc.disable()
    try:
        try:
            await (worker.run(verify) if source == "thread" else awaited(time_out))
        except (CopyCanceledError, EtcdError) as error:
            reference = weakref.ref(error)
        await worker.close()
        assert reference() is None
    finally:
        gc.enable()


@on_loop
async def test_a_failed_peer_call_leaves_no_cycle(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, _):
        gc.disable()
        try:
            try:
                await one.peers.call(2, "refuse", b"", within_s(5))
            except EtcdError as error:
                reference = weakref.ref(error)
            await asyncio.sleep(0)  # the loop still holds the callback that woke this task
            assert reference() is None
        finally:
            gc.enable()


def test_consul_filters_leave_no_cycles() -> None:
    """In the compiled build, a function's closures share one object with its variables."""
    gc.disable()
    try:
        gc.collect(0)
        assert read_filter('Status == passing and not ("a" in ServiceTags or Node != b)', CHECKS)
        assert gc.collect(0) == 0
    finally:
        gc.enable()


@on_loop
async def test_consul_transactions_leave_no_cycles(tmp_path: Path) -> None:
    node = {"Node": {"Verb": "set", "Node": {"Node": "n", "Address": "127.0.0.1"}}}
    service = {"Service": {"Verb": "set", "Node": "n", "Service": {"ID": "s", "Service": "s"}}}
    async with serving(tmp_path) as api:
        gc.disable()
        try:
            gc.collect(0)
            await api.put("txn", [node, service])
            assert young_garbage() == {}
            missing = {"Node": {"Verb": "get", "Node": {"Node": "missing"}}}
            assert (await api.request("PUT", "txn", [missing])).status == 409
            assert (await api.request("PUT", "kv/a?cas=5")).text == "false"
            assert young_garbage() == {}
        finally:
            gc.enable()


def test_long_batches_leave_no_cycles(
    log: Log,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A batch that is committed in the background holds its entries and every value they read."""
    commits: list[None] = []
    commit = ApplyBatch.commit_in_background
    monkeypatch.setattr(applier, "LONG_BATCH_SLICES", 1)
    monkeypatch.setattr(
        ApplyBatch, "commit_in_background", lambda *arguments: commits.append(commit(*arguments))
    )

    def write_and_delete(endpoint: str) -> None:
        with Client(endpoint) as client:
            for number in range(8):
                client.put(f"key/{number}", bytes(1_000_000))
            client.delete_prefix("key/")

    async def visit(log: Log) -> None:
        await asyncio.to_thread(write_and_delete, address(log))
        gc.disable()
        gc.collect(0)
        commits.clear()
        await asyncio.to_thread(write_and_delete, address(log))

    try:
        assert run(log, tmp_path, visit=visit, uvloop=True) == 0
        assert commits
        assert young_garbage() == {}
    finally:
        gc.enable()
