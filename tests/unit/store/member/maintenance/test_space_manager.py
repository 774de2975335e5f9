"""A member stays within its quota without an operator."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import TIMEOUT
from kvstore.pb import rpc_pb2
from kvstore.store.member.data.sparse_pages import measure_sparse_bytes
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.features import SPACE_MANAGEMENT
from kvstore.store.statemachine.limits import JOURNAL_PREFIX
from tests.support.event_loops import on_loop
from tests.support.internals import report_free_space, runtime_of
from tests.support.sizes import nightly
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, get, put, running
from tests.unit.store.watch.model import create, take

QUOTA = 2 * 1024**2
SIZE = 30_000
MANUAL: dict[str, Any] = {"quota_bytes": QUOTA, "unsafe_no_fsync": True}
BY_SIZE = {**MANUAL, "auto_compaction_quota_percent": 50}


async def write(node: Member, key: bytes, size: int = SIZE) -> None:
    """Writes as a front end does, and fails if that is rejected."""
    assert not node.maintenance.over_quota(size)
    await put(node, key, bytes(size))


async def fill(node: Member, size: int = SIZE, cost: int = SIZE) -> None:
    """Adds keys until the member rejects one."""
    for number in range(2 * QUOTA // size):
        if node.maintenance.over_quota(cost) or node.status.alarms():
            break
        await put(node, b"live/%d" % number, bytes(size))
        await asyncio.sleep(0.05 if cost else 0.5)
    await until_async(node.status.alarms)


async def delete_all(node: Member) -> None:
    request = rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")
    await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())


async def compact(node: Member) -> None:
    request = rpc_pb2.CompactionRequest(revision=node.revision)
    await node.write_async(CommandKind.COMPACT, request.SerializeToString())


async def commit(node: Member, kind: str, keys: list[bytes], **fields: Any) -> None:
    request = rpc_pb2.TxnRequest(success=[{kind: {"key": key, **fields}} for key in keys])
    await node.write_async(CommandKind.TXN, request.SerializeToString())


async def activate(node: Member, alarm: int) -> None:
    request = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=node.member_id, alarm=alarm)
    await node.write_async(CommandKind.ALARM, request.SerializeToString())


def hashes_agree(nodes: Nodes) -> Any:
    async def agree() -> bool:
        return (
            len({await node.maintenance.hashes.of_state() for node in nodes.by_name.values()}) == 1
        )

    return until_async(agree)


@on_loop
async def test_a_writer_that_outruns_the_compaction_is_not_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        for _ in range(4):
            await asyncio.gather(*(write(node, b"k") for _ in range(QUOTA // SIZE)))
            await asyncio.sleep(0.05)
        await asyncio.sleep(1)
        assert not node.status.alarms() and node.machine.used_bytes < QUOTA * 0.6


@pytest.mark.integration
@pytest.mark.parametrize("settings", [BY_SIZE, MANUAL], ids=["by size", "manual"])
@on_loop
async def test_a_returning_member_stays_within_its_quota(tmp_path: Path, settings: Any) -> None:
    async with running(tmp_path, "a", "b", "c", **settings) as nodes:
        leader = nodes.by_name["a"]
        await nodes.have_lead(leader)
        await nodes.by_name["c"].stop()
        for number in range(4 * QUOTA // SIZE):
            await write(leader, b"k")
            await asyncio.sleep(0.02)
            if settings is MANUAL and number % 20 == 0:
                await compact(leader)
        slow_sweep = {"compaction_sleep_ms": 5_000.0, "auto_defrag": False}
        late = await nodes.start("c", nodes.urls("a", "b", "c"), **slow_sweep)
        sizes = []
        runtime_of(late).core.observers.subscribe(lambda _: sizes.append(late.machine.used_bytes))
        await until_async(lambda: late.revision == leader.revision)
        await asyncio.sleep(1)
        assert not leader.status.alarms() and max(sizes) < QUOTA


@pytest.mark.parametrize("second", ["request_put", "request_delete_range"])
@on_loop
async def test_versions_within_one_revision_are_history(tmp_path: Path, second: str) -> None:
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        first = {"request_put": {"key": b"k", "value": bytes(4 * SIZE)}}
        request = rpc_pb2.TxnRequest(success=[first, {second: {"key": b"k"}}])
        for _ in range(QUOTA // SIZE // 2):
            assert not node.maintenance.over_quota(4 * SIZE)
            await node.write_async(CommandKind.TXN, request.SerializeToString())
            await asyncio.sleep(0.15)
        assert not node.status.alarms() and node.machine.used_bytes < QUOTA * 0.7


@pytest.mark.integration
@on_loop
async def test_an_old_measurement_raises_no_alarm(tmp_path: Path) -> None:
    """A member that catches up passes through a state in which it was full."""
    async with running(tmp_path, "a", "b", "c", **BY_SIZE) as nodes:
        await nodes.have_lead(leader := nodes.by_name["a"])
        late = nodes.by_name["c"]
        await fill(leader, 10 * SIZE, 0)
        await until_async(lambda: (late.member_id, rpc_pb2.NOSPACE) in late.status.alarms())
        runtime_of(late).background = lambda: False  # no sweep
        await delete_all(leader)
        await asyncio.sleep(1)
        request = rpc_pb2.AlarmRequest(action="DEACTIVATE", memberID=late.member_id, alarm=1)
        await leader.write_async(CommandKind.ALARM, request.SerializeToString())
        for _ in range(10):
            await write(leader, b"k", 10)
            await asyncio.sleep(0.3)
        assert late.machine.over_quota(0) and not late.maintenance.over_quota(10)


@pytest.mark.integration
@pytest.mark.parametrize("auto_defrag", [True, False])
@on_loop
async def test_partly_filled_pages_reject_no_write(tmp_path: Path, auto_defrag: bool) -> None:
    """Each live version is between two that a compaction removes."""
    async with running(tmp_path, "a", auto_defrag=auto_defrag, **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        for batch in range(40):
            keys = [key for n in range(50) for key in (b"%d/%d" % (batch, n), b"hot", b"hotter")]
            await asyncio.gather(*(write(node, key, 400) for key in keys))
            await asyncio.sleep(0.3)
        await asyncio.sleep(6)
        assert not node.status.alarms()
        assert (node.status.endpoint().db_in_use < QUOTA) == auto_defrag
        assert (await get(node, b"0", range_end=b":")).count == 2_000
        runtime_of(node).opened.files.verify_store()


@on_loop
async def test_nospace_clears_itself_once_there_is_room(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        await fill(node)
        assert QUOTA * 0.95 < node.machine.used_bytes < QUOTA * 1.1
        assert "raise --quota-backend-bytes" in caplog.text
        await node.stop()
        node = await nodes.start("a", nodes.urls("a"))
        await asyncio.sleep(10)
        assert node.status.alarms()
        await delete_all(node)
        await until_async(lambda: not node.status.alarms(), timeout_s=2)
        await write(node, b"k")


@pytest.mark.parametrize("case", ["no compaction by size", "activated too", "corrupt"])
@on_loop
async def test_other_alarms_need_an_operator(tmp_path: Path, case: str) -> None:
    settings = MANUAL if case == "no compaction by size" else BY_SIZE
    async with running(tmp_path, "a", **settings) as nodes:
        node = nodes.by_name["a"]
        await fill(node)
        if case == "activated too":
            await activate(node, rpc_pb2.NOSPACE)
        await delete_all(node)
        await compact(node)
        if case == "corrupt":
            await activate(node, rpc_pb2.CORRUPT)
        await asyncio.sleep(20)
        expected = rpc_pb2.CORRUPT if case == "corrupt" else rpc_pb2.NOSPACE
        assert node.status.alarms() == [(node.member_id, expected)]


@pytest.mark.integration
@on_loop
async def test_the_leader_clears_the_alarm_of_a_member_that_is_down(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", **{**BY_SIZE, "quota_bytes": 4 * QUOTA}) as nodes:
        await nodes.by_name["c"].stop()
        small = await nodes.start("c", nodes.urls("a", "b", "c"), **BY_SIZE)
        await nodes.have_lead(leader := nodes.by_name["a"])
        await fill(small)
        await asyncio.sleep(5)
        assert leader.status.alarms() == [(small.member_id, rpc_pb2.NOSPACE)]
        await small.stop()
        await until_async(lambda: not leader.status.alarms())


@pytest.mark.integration
@on_loop
async def test_the_leader_clears_the_alarm_of_a_fenced_member(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", **BY_SIZE) as nodes:
        await nodes.have_lead(leader := nodes.by_name["a"])
        fenced = nodes.by_name["c"]
        await fill(leader, 10 * SIZE, 0)
        await until_async(lambda: len(leader.status.alarms()) == 3)
        report_free_space(fenced, 0)
        await until_async(lambda: fenced.maintenance.disk.fenced)
        await asyncio.sleep(2)
        assert len(leader.status.alarms()) == 3
        await delete_all(leader)
        await until_async(lambda: not leader.status.alarms())
        await write(leader, b"k")


@on_loop
async def test_enabling_compaction_by_size_clears_an_earlier_alarm(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **MANUAL) as nodes:
        node = nodes.by_name["a"]
        await node.maintenance.features.demand(SPACE_MANAGEMENT)
        await fill(node)
        await delete_all(node)
        await asyncio.sleep(5)
        assert node.status.alarms()
        await node.stop()
        node = await nodes.start("a", nodes.urls("a"), **BY_SIZE)
        await until_async(lambda: not node.status.alarms())


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "share", "written_bytes"),
    [
        *((BY_SIZE, 8, QUOTA // 3), nightly(BY_SIZE, 8, QUOTA)),
        *((MANUAL, 2, QUOTA * 2 // 3), nightly(MANUAL, 2, QUOTA)),
    ],
)
@on_loop
async def test_the_service_history_has_a_limit_in_bytes(
    tmp_path: Path, settings: Any, share: int, written_bytes: int
) -> None:
    async with running(tmp_path, "a", "b", **settings) as nodes:
        node = nodes.by_name["a"]
        for number in range(written_bytes // 8_000):
            await write(node, JOURNAL_PREFIX + b"web", 8_000)
            await asyncio.sleep(0.1)
            if settings is MANUAL and number % 20 == 0:
                await compact(node)
        await asyncio.sleep(2)
        assert QUOTA // share * 0.7 < node.machine.journal_bytes <= QUOTA // share
        with node.machine.view() as view:
            revisions = [record.revision for record in view.journal(0)]
        assert revisions == list(range(revisions[0], node.revision + 1))
        await hashes_agree(nodes)


@pytest.mark.integration
@pytest.mark.parametrize("is_down_from_the_start", [False, True])
@on_loop
async def test_the_service_history_while_a_member_is_down(
    tmp_path: Path, is_down_from_the_start: bool
) -> None:
    """Trimming needs a feature, and enabling it needs only a quorum."""

    async def flap(size_bytes: int) -> None:
        for number in range(size_bytes // 16_000):
            await write(node, JOURNAL_PREFIX + b"web", 16_000)
            await asyncio.sleep(0.1)
            if number % 10 == 0:
                await compact(node)
        await asyncio.sleep(2)

    async with running(tmp_path, "a", "b", "c", **MANUAL) as nodes:
        await nodes.have_lead(node := nodes.by_name["a"])
        await flap(0 if is_down_from_the_start else QUOTA // 6)
        await nodes.by_name["c"].stop()
        await flap(QUOTA * 6 // 10)
        assert node.machine.journal_bytes <= QUOTA // 2
        await nodes.start("c", nodes.urls("a", "b", "c"), **MANUAL)
        await hashes_agree(nodes)


@on_loop
async def test_an_upgraded_cluster_can_be_rolled_back_until_it_compacts_by_size(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", **MANUAL) as nodes:
        node = nodes.by_name["a"]
        for _ in range(QUOTA * 3 // 4 // SIZE):
            await write(node, b"k")
        await asyncio.sleep(3)
        (warning,) = (each for each in caplog.records if "quota" in each.message)
        assert warning.levelno == logging.WARNING
        assert "remove --auto-compaction-quota-percent=0" in warning.message
        assert not node.machine.features
        await node.stop()
        node = await nodes.start("a", nodes.urls("a"), **BY_SIZE)
        await until_async(lambda: node.machine.compact_revision > 0)
        await asyncio.sleep(1)
        assert SPACE_MANAGEMENT in node.machine.features


@on_loop
async def test_periodic_compaction_survives_frequent_leader_changes(tmp_path: Path) -> None:
    settings = {"auto_compaction_retention": 10.0, "unsafe_no_fsync": True}
    async with running(tmp_path, "a", "b", **settings) as nodes:
        revisions = []
        for name in "ab" * 4:
            await nodes.have_lead(node := nodes.by_name[name])
            revisions.append(await put(node, b"k"))
            await asyncio.sleep(4)
        assert revisions[1] <= node.machine.compact_revision <= revisions[-3]
        assert (await get(node, b"k", revision=revisions[-3])).kvs


@on_loop
async def test_a_failed_periodic_compaction_is_retried_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        monkeypatch.undo()
        raise TIMEOUT

    async with running(tmp_path, "a", auto_compaction_retention=10.0) as nodes:
        node = nodes.by_name["a"]
        await asyncio.sleep(5)
        monkeypatch.setattr(Member, "write_async", fail)
        await asyncio.sleep(10)
        assert Member.write_async is not fail and node.machine.compact_revision == 1


@on_loop
async def test_the_service_history_is_trimmed_by_whole_revisions(tmp_path: Path) -> None:
    keys = [JOURNAL_PREFIX + b"%d" % number for number in range(30)]
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        for _ in range(12):
            await commit(node, "request_put", keys, value=bytes(1000))
            await asyncio.sleep(0.3)
            assert node.machine.journal_records % len(keys) == 0
        assert 0 < node.machine.journal_records < 12 * len(keys)


@pytest.mark.integration
@on_loop
async def test_gaps_in_the_key_index_reject_no_write(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        for group in range(9):
            keys = [(b"%d/%03d" % (group, number)).ljust(200) for number in range(1_000)]
            await commit(node, "request_put", keys)
            await commit(node, "request_delete_range", keys[1::3] + keys[2::3])
            await commit(node, "request_put", keys[::3])
            await asyncio.sleep(1)
        await asyncio.sleep(6)
        assert not node.status.alarms()
        await node.maintenance.defragment()
        assert node.status.endpoint().db_in_use < QUOTA * 0.85


@on_loop
async def test_half_full_index_pages_are_not_worth_repacking(tmp_path: Path) -> None:
    """The next updates would split the pages again."""
    keys = [(b"%04d" % (number * 7919 % 2_500)).ljust(200) for number in range(2_500)]
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        node = nodes.by_name["a"]
        await commit(node, "request_put", keys)
        await measure_sparse_bytes(runtime_of(node).core)
        assert (node.machine.sparse_bytes or 0) > QUOTA // 16
        assert node.machine.repacking_gain_bytes < QUOTA // 32


@pytest.mark.patches
@on_loop
async def test_compactions_spare_a_watcher_of_a_large_deletion(tmp_path: Path) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        node = nodes.by_name["a"]
        await commit(node, "request_put", [b"%d" % number for number in range(3_000)], value=b"v")
        stream = node.kv.watches.open(lambda: None)
        stream.request(create(b"0", b"z", prev_kv=True))
        with pytest.MonkeyPatch.context() as patch:
            # On a fast host, the replay would end before the compactions.
            patch.setattr(node.kv.watches, "pump", lambda: False)
            await delete_all(node)
            for _ in range(3):
                await put(node, b"k")
                await compact(node)
            assert node.kv.watches.slow_watchers
        runtime_of(node).loop.wake()
        await until_async(lambda: node.machine.swept and not node.kv.watches.slow_watchers)
        responses = take(stream)
        assert not any(each.canceled for each in responses)
        events = [event for each in responses for event in each.events]
        assert len(events) == 3_003 and sum(each.HasField("prev_kv") for each in events) == 3_002
