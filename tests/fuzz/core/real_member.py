"""Fuzz target that calls every gRPC method on a real single-member cluster with a WAL and a
store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from prometheus_client import generate_latest

from kvstore.base.metrics import Metrics
from kvstore.errors import EtcdError
from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.http.collectors import HealthCollector, MemberCollector
from kvstore.frontends.http.health import LIVE_CHECKS, READY_CHECKS, HealthChecks
from kvstore.pb import rpc_pb2
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from tests.fuzz.core.grpc_methods import METHODS, requests, serve
from tests.fuzz.protobuf import WORDS
from tests.fuzz.registry import Feed, RejectedError, Target
from tests.support.event_loops import SimulatedLoop
from tests.support.in_process.apis import build_api
from tests.unit.store.member.nodes import Nodes

__all__ = ("TARGETS",)

_EXCLUDED_METHODS = ("MemberAdd", "MemberRemove", "MemberPromote", "MoveLeader", "Defragment")
"""Methods that would break a single-member cluster or take too long."""
_PATHS = tuple(
    path
    for path in (target.name.split()[1] for target in METHODS)
    if not path.endswith(_EXCLUDED_METHODS)
)
_CHECK_EVERY = 25
_TIMEOUT_S = 0.03
"""How long to wait for a lock, campaign or watch. All other RPCs must finish on their own."""
_BLOCKING_METHODS = ("Lock", "Campaign", "Observe", "Watch", "Leader")


@asynccontextmanager
async def _member(directory: Path) -> AsyncIterator[Member]:
    nodes = Nodes(directory, unsafe_no_fsync=True)
    try:
        (node,) = await nodes.start_all("n1")
        yield node
    finally:
        await nodes.stop_all()


class _MonitoredMember:
    """The member under test, with checks that must pass after any request."""

    def __init__(self, node: Member) -> None:
        self.table: MethodTable = build_api(node).table
        self._node = node
        self._metrics = Metrics()
        self._checks = HealthChecks(node, self._metrics, timeout_s=2.0)
        for collector in (MemberCollector(node), HealthCollector(self._metrics)):
            self._metrics.registry.register(collector)

    async def check(self) -> None:
        """Checks status, health and metrics, then clears alarms because they block all writes."""
        status = self.table.get("/etcdserverpb.Maintenance/Status")
        assert status is not None
        await serve(status, b"", lambda: asyncio.sleep(2))
        await self._checks.run("livez", LIVE_CHECKS)
        await self._checks.run("readyz", READY_CHECKS)
        generate_latest(self._metrics.registry)
        for member_id, alarm in self._node.status.alarms():
            request = rpc_pb2.AlarmRequest(memberID=member_id)
            request.action = rpc_pb2.AlarmRequest.DEACTIVATE
            request.alarm = alarm  # type: ignore[assignment]
            await self._node.write_async(CommandKind.ALARM, request.SerializeToString())
        assert not self._node.status.alarms()
        put = rpc_pb2.PutRequest(key=b"alive").SerializeToString()
        await self._node.write_async(CommandKind.PUT, put)


@contextmanager
def _whole_member() -> Iterator[Feed]:
    """Feeds inputs whose first byte selects the method and whose remainder is the request."""
    with TemporaryDirectory() as directory, asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        member = _member(Path(directory))
        node = runner.run(member.__aenter__())
        watched, taken = _MonitoredMember(node), 0

        async def once(data: bytes) -> None:
            method = watched.table.get(_PATHS[data[0] % len(_PATHS)])
            assert method is not None
            timeout_s = _TIMEOUT_S if method.name in _BLOCKING_METHODS else 10
            async with asyncio.timeout(5):
                await serve(method, data[1:], lambda: asyncio.sleep(timeout_s))

        def feed(data: bytes) -> None:
            nonlocal taken
            if not data:
                raise RejectedError("empty")
            taken += 1
            if taken % _CHECK_EVERY == 0:
                runner.run(watched.check())
            runner.run(once(data))

        try:
            yield feed
            runner.run(watched.check())
        finally:
            runner.run(member.__aexit__(None, None, None))


def _seeds() -> list[bytes]:
    alarm = rpc_pb2.AlarmRequest(memberID=5)
    alarm.action = rpc_pb2.AlarmRequest.ACTIVATE
    alarm.alarm = 9  # type: ignore[assignment]
    examples: dict[str, Any] = {**requests(), "/etcdserverpb.Maintenance/Alarm": [alarm]}
    return [
        bytes((number,)) + (each if isinstance(each, bytes) else each.SerializeToString())
        for number, path in enumerate(_PATHS)
        for each in examples.get(path, (b"",))
    ]


_REPAIRERS = {target.name.split()[1]: target.repair for target in METHODS}


def _repair(data: bytes) -> bytes:
    if not data:
        return data
    repair = _REPAIRERS[_PATHS[data[0] % len(_PATHS)]]
    assert repair is not None
    return data[:1] + repair(data[1:])


TARGETS = (
    Target(
        "whole member",
        _whole_member,
        (EtcdError, RejectedError),
        _seeds,
        WORDS,
        repair=_repair,
        label=lambda error: error.code.name if isinstance(error, EtcdError) else "empty",
        memory_mib=64,
        cost=10,
    ),
)
