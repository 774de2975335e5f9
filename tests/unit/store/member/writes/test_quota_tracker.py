"""Writes in flight neither overshoot the quota nor use up the health reserve."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from kvstore.errors import NO_SPACE, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.registry.health.reserve import submit_health
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.member import Member
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem, CommandKind
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.sizes import nightly
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import put, running

pytestmark = pytest.mark.integration


MIB = 1024**2
VALUE = bytes(MIB // 4)


async def write(node: Member, kind: CommandKind, key: bytes) -> bool:
    """Writes VALUE as a front end does. Returns False if the store is full."""
    request = rpc_pb2.PutRequest(key=key, value=VALUE)
    try:
        if kind is CommandKind.BATCH:
            item = BatchItem(key, ANY_REVISION, BatchAction.PUT_KEEP, VALUE)
            return not (await node.kv.write_batch_async([item])).outcomes[0].failure
        if kind is CommandKind.TXN:
            request = rpc_pb2.TxnRequest(success=[{"request_put": request}])
        await node.write_async(kind, request.SerializeToString())
    except EtcdError as error:
        assert error == NO_SPACE
        return False
    return True


async def health_updates(node: Member, count: int) -> int:
    """Makes concurrent updates that each add VALUE, and returns how many succeeded."""
    item = BatchItem(b"health", ANY_REVISION, BatchAction.PUT_KEEP, VALUE)
    updates = [submit_health(node, [item]) for _ in range(count)]
    results = await asyncio.gather(*updates, return_exceptions=True)
    failures = [each for each in results if isinstance(each, BaseException)]
    assert set(failures) <= {NO_SPACE}
    return count - len(failures)


def excess_mib(node: Member) -> float:
    return -(node.machine.quota_left_bytes or 0) / MIB


@pytest.mark.parametrize(("quota_mib", "count"), [(2, 30), nightly(8, 120)])
@pytest.mark.parametrize(
    ("names", "kind"),
    [("a", CommandKind.PUT), ("abc", CommandKind.TXN), ("abc", CommandKind.BATCH)],
)
@on_loop
async def test_concurrent_writes_stop_at_the_quota(
    tmp_path: Path, names: Sequence[str], kind: CommandKind, quota_mib: int, count: int
) -> None:
    async with running(tmp_path, *names, quota_bytes=quota_mib * MIB) as nodes:
        members = list(nodes.by_name.values())
        writes = [write(members[n % len(members)], kind, b"%d" % n) for n in range(count)]
        accepted = sum(await asyncio.gather(*writes))
        assert 4 * quota_mib - 3 <= accepted <= 4 * quota_mib + 12 < count
        assert members[0].status.alarms()
        assert 0 <= excess_mib(members[0]) < 3.5


@on_loop
async def test_the_windows_of_all_members_add_up_to_half_the_space(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", quota_bytes=64 * MIB) as nodes:
        windows = [each.maintenance.quota.window_bytes() for each in nodes.by_name.values()]
        assert 31 * MIB < sum(windows) < 33 * MIB


@pytest.mark.parametrize(("large", "small"), [(21, 300), nightly(60, 2000)])
@on_loop
async def test_writes_that_add_nothing_raise_no_alarm(
    tmp_path: Path, large: int, small: int
) -> None:
    async with running(tmp_path, "a", "b", "c", quota_bytes=4 * MIB) as nodes:
        members = list(nodes.by_name.values())
        request = rpc_pb2.TxnRequest(
            compare=[{"key": b"k", "version": 0, "target": "VERSION"}],
            success=[{"request_put": {"key": b"k", "value": VALUE}}],
        ).SerializeToString()
        await asyncio.gather(
            *(members[n % 3].write_async(CommandKind.TXN, request) for n in range(large))
        )
        await asyncio.gather(*(put(members[n % 3], b"%d" % n) for n in range(small)))
        await asyncio.sleep(1)
        assert not members[0].status.alarms()


@on_loop
async def test_the_reserve_starts_at_the_alarm_and_is_bounded(tmp_path: Path) -> None:
    async with running(tmp_path, "a", quota_bytes=2 * MIB) as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", VALUE)
        # Each of these small entries stores the value again. Version 1.1.0 does not measure them.
        copy = rpc_pb2.PutRequest(key=b"k", ignore_value=True).SerializeToString()
        propose = partial(runtime_of(node).core.write, CommandKind.PUT, copy)
        await asyncio.gather(*(awaited(propose) for _ in range(80)))
        await until_async(node.status.alarms)
        overshoot_mib = excess_mib(node)
        assert overshoot_mib > 16

        assert 60 <= await health_updates(node, 100) <= 64
        for _ in range(4):
            await health_updates(node, 1)
        assert excess_mib(node) - overshoot_mib < 16.5

        # Neither clearing the alarm nor a restart provides another reserve.
        clear = rpc_pb2.AlarmRequest(action="DEACTIVATE", memberID=node.member_id, alarm="NOSPACE")
        await node.write_async(CommandKind.ALARM, clear.SerializeToString())
        await asyncio.sleep(1)
        assert await health_updates(node, 1) == 0
        await node.stop()
        node = await nodes.start("a", nodes.urls("a"))
        await nodes.leader()
        assert await health_updates(node, 1) == 0
