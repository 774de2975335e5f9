"""Tests for complete nodes (facade, loop, files and lifecycle) on a loopback network."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.member.errors import StopKind
from kvstore.store.member.limits import DEFERRED_SEND_DELAY_S
from kvstore.store.member.member import Member
from kvstore.store.member.worker import Report, Worker
from kvstore.store.statemachine import CommandKind
from raft.messages import AppendReply, InstallSnapshot
from raft.node import RaftNode
from tests.support import time_limits
from tests.support.event_loops import SimulatedLoop, in_real_time, on_loop
from tests.support.internals import runtime_of
from tests.support.sizes import nightly
from tests.support.store_reads import snapshot_chunks
from tests.support.time_limits import until_async, within_s
from tests.unit.store.member.nodes import (
    Nodes,
    forget_logs,
    get,
    grant,
    keep_alive,
    put,
    running,
)


@on_loop
async def test_single_node_writes_reads_and_persists(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        assert await put(node, b"k", b"one") == 2
        answer = await get(node, b"k")
        assert answer.kvs[0].value == b"one"
        assert answer.header.revision == 2
        assert (answer.header.cluster_id, answer.header.member_id) == (
            node.cluster.id,
            node.member_id,
        )
        ids = (node.cluster.id, node.member_id)
    nodes = Nodes(tmp_path)
    node = (await nodes.start_all("a"))[0]
    try:
        assert (node.cluster.id, node.member_id) == ids
        assert (await get(node, b"k")).kvs[0].value == b"one"
        assert await put(node, b"k", b"two") == 3
    finally:
        await nodes.stop_all()


@in_real_time("only the default host measures the duration of commits")
async def test_commit_metric_counts_only_store_commits(tmp_path: Path) -> None:
    """Small batches are buffered and written in one commit. Only that commit is measured."""
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        name = "etcd_disk_backend_commit_duration_seconds"

        def measured() -> tuple[float, float]:
            sample = node.status.metrics.registry.get_sample_value
            return sample(f"{name}_count") or 0.0, sample(f"{name}_sum") or 0.0

        def committed() -> int:
            return int(node.machine._store._env.info()["last_txnid"])  # type: ignore[attr-defined]

        await until_async(lambda: node.machine.cluster_version)
        (count, sum_s), first = measured(), committed()
        began = time.perf_counter()
        for _ in range(10):
            await put(node, b"k")
            # Like any read of the store, this flushes the buffered writes.
            node.machine.view().close()
            assert measured()[0] - count == committed() - first
        assert committed() - first >= 10
        assert 0 < measured()[1] - sum_s < time.perf_counter() - began
        count, first = measured()[0], committed()
        await asyncio.gather(*(put(node, b"k") for _ in range(200)))
        assert measured()[0] - count == committed() - first


def _all_are_published(node: Member) -> bool:
    return all(member.client_urls for member in node.machine.members.values())


class _StuckDisk:
    """A disk worker whose jobs can be blocked before they start."""

    def __init__(self, disk: Worker) -> None:
        self._disk = disk
        self.stuck = False
        self.waiting: list[tuple[Callable[[], Any], Report]] = []

    def submit(self, job: Callable[[], Any], report: Report) -> None:
        if self.stuck:
            self.waiting.append((job, report))
        else:
            self._disk.submit(job, report)

    def release(self) -> None:
        self.stuck = False
        for job, report in self.waiting:
            self._disk.submit(job, report)

    async def run(self, job: Callable[[], Any]) -> Any:
        return await self._disk.run(job)

    async def close(self) -> None:
        await self._disk.close()


async def _idle_cluster(nodes: Nodes) -> tuple[Member, Member]:
    """Waits until the cluster is idle, and returns the leader and a caught-up follower."""
    leader = await nodes.leader()
    follower = next(node for node in nodes.by_name.values() if node is not leader)
    # A member keeps proposing its client URLs until it has applied them.
    members = nodes.by_name.values()
    await until_async(
        lambda: all(n.machine.cluster_version and _all_are_published(n) for n in members)
    )
    for node in members:
        await put(node, b"0")  # Ordered after any in-flight proposal of this member.
    await put(leader, b"1")
    ours, theirs = runtime_of(follower).core.applier, runtime_of(leader).core.applier
    await until_async(lambda: ours.applied_index == theirs.applied_index)
    # A pending apply or commit of this entry would also process the next one.
    await until_async(lambda: ours.idle)
    return leader, follower


@on_loop
async def test_follower_applies_while_it_persists_later_entries(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", heartbeat_ms=100, election_ms=1500) as nodes:
        leader, follower = await _idle_cluster(nodes)
        applier, raft = runtime_of(follower).core.applier, runtime_of(follower).core.raft
        before = applier.applied_index

        nodes.network.without_commit_updates.add(follower.member_id)
        disk = runtime_of(follower).loop.disk = _StuckDisk(runtime_of(follower).loop.disk)
        await put(leader, b"2")
        await until_async(lambda: raft.last_index == before + 1)
        await disk.run(lambda: None)  # Wait for earlier disk writes.
        assert raft.commit_index == before
        disk.stuck = True
        await put(leader, b"3")
        await until_async(lambda: raft.commit_index > before)
        await asyncio.sleep(0.05)
        assert disk.waiting
        assert applier.applied_index == before + 1
        disk.release()


@on_loop
async def test_followers_apply_the_last_write_of_a_burst_without_any_client(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", heartbeat_ms=100, election_ms=1500) as nodes:
        leader, _ = await _idle_cluster(nodes)
        for _ in range(5):
            revision = await put(leader, b"key")

        def up_to_date() -> int:
            return sum(each.revision == revision for each in nodes.by_name.values())

        await asyncio.sleep(DEFERRED_SEND_DELAY_S / 2)
        assert up_to_date() >= 2
        await asyncio.sleep(2 * DEFERRED_SEND_DELAY_S)
        assert up_to_date() == 3


@pytest.mark.patches
@on_loop
async def test_follower_acknowledges_persisted_entries_before_other_work(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", "c", heartbeat_ms=100, election_ms=1500) as nodes:
        leader, follower = await _idle_cluster(nodes)
        core, peers = runtime_of(follower).core, runtime_of(follower).peers
        calls = Mock()
        with (
            patch.object(core, "persisted", wraps=core.persisted) as persisted,
            patch.object(core, "turn", wraps=core.turn) as turn,
            patch.object(peers, "send", wraps=peers.send) as send,
        ):
            for name, mock in (("persisted", persisted), ("turn", turn), ("send", send)):
                calls.attach_mock(mock, name)
            await put(leader, b"2")
            await until_async(lambda: persisted.called and send.called)
        names = [name for name, _, _ in calls.mock_calls]
        after = calls.mock_calls[names.index("persisted") + 1]
        assert after[0] == "send"
        assert [type(message) for message in after[1][1]] == [AppendReply]


@on_loop
async def test_single_write_is_proposed_immediately_and_later_writes_are_batched(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", heartbeat_ms=100, election_ms=1500) as nodes:
        node = nodes.by_name["a"]
        queue = runtime_of(node).core.proposals
        request = rpc_pb2.PutRequest(key=b"k").SerializeToString()

        def write() -> int:
            node.write(CommandKind.PUT, request, lambda _result, _error: None)
            return queue.queued

        async def is_taken() -> bool:
            await put(node, b"k")
            return write() == 0

        await until_async(is_taken)  # Retry if a tick has just scheduled an iteration.
        assert (write(), write()) == (1, 2), "later writes must wait for the disk"


def waited_s() -> float:
    """Returns the total idle time that the event loop has skipped so far."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimulatedLoop)
    return loop.skipped_s


@on_loop
async def test_members_that_stop_together_do_not_wait_for_one_another(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", heartbeat_ms=50, election_ms=1_500) as nodes:
        leader = await nodes.leader()
        others = [node for node in nodes.by_name.values() if node is not leader]
        before_s = waited_s()
        # The leader is stopped last, so it still considers the others its followers.
        await asyncio.gather(*(node.stop() for node in (*others, leader)))
        assert waited_s() - before_s < 1.2, "a member waited for an election"


@on_loop
async def test_leadership_transfers_to_the_next_voter_when_the_first_is_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", "b", "c", heartbeat_ms=50, election_ms=1_500) as nodes:
        leader = await nodes.leader()
        transfer = runtime_of(leader).transfer
        targets: list[int] = []

        async def cut_off(target: int, timeout_s: float) -> bool:
            if not targets:
                nodes.network.isolate(target)
            targets.append(target)
            return await transfer(target, timeout_s)

        monkeypatch.setattr(runtime_of(leader), "transfer", cut_off)
        before_s = waited_s()
        await leader.stop()
        assert waited_s() - before_s < 1.2, "a member waited for an election"
        assert len(targets) == 2
        successor = next(node for node in nodes.by_name.values() if node.member_id == targets[1])
        assert successor.is_leader


@pytest.mark.integration
@on_loop
async def test_node_behind_the_compacted_log_receives_a_snapshot(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", snapshot_catchup_entries=20) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        for number in range(200):
            await put(leader, b"k%d" % number)
        await forget_logs(leader, *{*nodes.by_name.values()} - {leader, behind})
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        assert nodes.network.snapshots == 1
        assert (await get(back, b"k199")).count == 1
        await put(back, b"after")
        await back.stop()
        again = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        assert (await get(again, b"after")).count == 1
        assert nodes.network.snapshots == 1


@pytest.mark.parametrize("count", [80, nightly(200)])
@on_loop
async def test_node_catches_up_from_the_log_on_disk_without_a_snapshot(
    count: int, tmp_path: Path
) -> None:
    async with running(tmp_path, "a", "b", "c", snapshot_catchup_entries=20) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        for number in range(count):
            await put(leader, b"k%d" % number, bytes(20_000))
        assert runtime_of(leader).core.raft.first_index > count // 2
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        assert (await get(back, b"k%d" % (count - 1))).count == 1
        assert nodes.network.snapshots == 0


@on_loop
async def test_snapshot_requested_while_reporting_the_previous_one_is_sent(tmp_path: Path) -> None:
    """Regression test: Raft requested it while handling the first report, and the request was
    dropped and never retried."""
    async with running(tmp_path, "a", "b") as nodes:
        leader = await nodes.leader()
        peer = next(each.member_id for each in nodes.by_name.values() if each is not leader)
        sender, reports = runtime_of(leader).sender, list[int | None]()

        def report(_raft: RaftNode, peer_id: int, index: int | None) -> None:
            reports.append(index)
            if len(reports) == 1:
                sender.send(peer_id)

        with patch.object(RaftNode, "report_snapshot", report):
            sender.send(peer)
            await until_async(lambda: len(reports) == 2)


@on_loop
async def test_duplicate_snapshot_does_not_delete_the_installed_one(
    tmp_path: Path,
) -> None:
    """The log starts after that snapshot, so without the file the member could not recover from a
    power loss."""
    async with running(tmp_path, "a", "b", "c", snapshot_catchup_entries=20) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        for number in range(200):
            await put(leader, b"k%d" % number)
        await forget_logs(leader)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        snapshots = runtime_of(back).snapshots
        file = snapshots.latest
        assert file is not None
        meta = runtime_of(back).opened.files.snapshot_meta(file)
        message = InstallSnapshot(leader.member_id, back.member_id, leader.term, meta)
        runtime_of(back).installer.received(message, file.path)
        await runtime_of(back).copies.run(lambda: None)  # Wait for any pending removals.
        assert file.path.exists()


@on_loop
async def test_historical_watch_waits_while_the_store_is_replaced(tmp_path: Path) -> None:
    """Regression test: reading history while no store was open was reported as a disk failure."""
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await put(node, b"k")
        files = runtime_of(node).opened.files
        loop = asyncio.get_running_loop()
        take_next_store = files.take_next_store
        stream = node.kv.watches.open(lambda: None)

        async def watch() -> None:
            create = rpc_pb2.WatchCreateRequest(key=b"k", start_revision=1)
            stream.request(rpc_pb2.WatchRequest(create_request=create))
            runtime_of(node).loop.turn_now()

        def with_a_watch_in_between() -> Any:
            files.close_store()
            asyncio.run_coroutine_threadsafe(watch(), loop).result(5)
            return take_next_store()

        files.take_next_store = with_a_watch_in_between  # type: ignore[method-assign]
        await node.maintenance.defragment()
        await until_async(lambda: stream.pending == 2)
        assert not node.stopped
        events = rpc_pb2.WatchResponse.FromString(stream.take(2, 1 << 20)[1]).events
        assert [event.kv.key for event in events] == [b"k"]


@on_loop
async def test_requests_time_out_and_serializable_reads_succeed_without_a_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.timing.REQUEST_TIMEOUT_BASE_S", 0.5)
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        await put(leader, b"k")
        for node in list(nodes.by_name.values()):
            if node is not leader:
                await node.stop()
        loop = asyncio.get_running_loop()
        began = loop.time()
        with pytest.raises(EtcdError) as write:
            await put(leader, b"lost")
        assert write.value.message.startswith("etcdserver: request timed out")
        assert 0.5 < loop.time() - began < within_s(2)
        assert (await get(leader, b"k", serializable=True)).count == 1
        assert leader.status.endpoint().errors == ["etcdserver: no leader"]


@on_loop
async def test_leases_expire_on_time_and_are_renewed_through_any_member(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        kept, dropped = await grant(leader, 10), await grant(follower, 10)
        await put(follower, b"kept", lease=kept)
        await put(follower, b"dropped", lease=dropped)
        for _ in range(6):
            await asyncio.sleep(3)
            assert await keep_alive(follower, kept) == 10
        assert (await get(leader, b"kept")).count == 1
        assert (await get(leader, b"dropped")).count == 0
        assert await keep_alive(follower, dropped) == 0
        times = await follower.leases.times(kept, True)
        assert (times.granted_ttl, times.keys) == (10, [b"kept"])
        assert (await follower.leases.times(dropped, True)).ttl == -1
        assert follower.leases.ids() == [kept]


@on_loop
async def test_only_a_confirmed_leader_renews_immediately(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        lease = await grant(leader, 10)
        for node in (follower, leader):
            await node.linearize()
        assert [node.leases.try_renew(lease) for node in (leader, follower)] == [10, 0]
        assert leader.leases.try_renew(lease + 1) == 0
        runtime_of(leader).disk_monitor.fenced = True
        assert leader.leases.try_renew(lease) == 0
        runtime_of(leader).disk_monitor.fenced = False
        await asyncio.sleep(runtime_of(leader).timing.tick_s * 2)
        assert leader.leases.try_renew(lease) == 0, "another member may be the leader by now"


@on_loop
async def test_members_with_different_learner_limits_apply_the_same_changes(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path, strict_reconfig_check=False)
    cluster = nodes.urls("a", "b", "c")
    limits = {"a": 2, "b": 1, "c": 1}
    started = [nodes.start(name, cluster, max_learners=most) for name, most in limits.items()]
    members = await asyncio.gather(*started)
    await nodes.have_lead(members[0])  # Followers drop a change that immediately follows another.
    for url in ("http://d:2380", "http://e:2380"):
        await members[0].cluster.add([url], True)
    revision = await put(members[0], b"k")
    await until_async(lambda: all(each.revision >= revision for each in members))
    assert [len(each.machine.members) for each in members] == [5, 5, 5]
    await nodes.stop_all()


@on_loop
async def test_a_member_is_added_as_learner_promoted_and_removed(tmp_path: Path) -> None:
    async with running(tmp_path, "a", strict_reconfig_check=False) as nodes:
        first = nodes.by_name["a"]
        await put(first, b"k")
        cluster = nodes.urls("a", "b")
        added, members = await first.cluster.add(list(cluster["b"]), True)
        assert added.is_learner
        assert len(members) == 2
        with pytest.raises(EtcdError) as error:
            await first.cluster.add(["http://c:2380"], True)
        assert error.value == errors.TOO_MANY_LEARNERS
        joined = await nodes.start("b", cluster, initial_cluster_state="existing")
        assert joined.member_id == added.id
        assert joined.cluster.id == first.cluster.id
        await until_async(lambda: joined.revision == first.revision and joined.cluster.is_learner)
        await until_async(lambda: joined.machine.members[added.id].name == "b")

        async def promoted() -> bool:
            try:
                await joined.cluster.promote(added.id)
            except EtcdError as early:  # The leader does not know the learner's progress yet.
                assert early == errors.LEARNER_NOT_READY
                return False
            return True

        await until_async(promoted)
        assert not first.machine.members[added.id].is_learner
        await until_async(lambda: not joined.cluster.is_learner)
        await put(joined, b"two")
        await first.cluster.remove(added.id)
        reason = await asyncio.wait_for(joined.wait_stopped(), 5)
        assert reason.kind is StopKind.REMOVED
        assert not reason.fatal
        await joined.stop()
        assert await put(first, b"alone") > 0


@on_loop
async def test_members_publish_themselves_and_agree_on_a_version(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        node = nodes.by_name["b"]
        await until_async(lambda: all(m.client_urls for m in node.machine.members.values()))
        await until_async(lambda: node.machine.cluster_version == "3.6.0")
        listed = await node.cluster.members(True)
        assert [m.id for m in listed] == sorted(m.id for m in listed)


@pytest.mark.integration
@on_loop
async def test_member_with_a_lower_quota_raises_the_alarm(tmp_path: Path) -> None:
    async with running(tmp_path) as nodes:
        cluster = nodes.urls("a", "b")
        ample, tight = await asyncio.gather(
            nodes.start("a", cluster), nodes.start("b", cluster, quota_bytes=1 << 20)
        )
        await nodes.leader()

        async def fill() -> None:
            for number in range(500):
                assert not ample.maintenance.over_quota(20_000)
                await put(ample, b"k%d" % number, bytes(20_000))
                await asyncio.sleep(0.02)

        with pytest.raises(EtcdError, match="database space exceeded"):
            await fill()
        assert ample.status.alarms() == [(tight.member_id, rpc_pb2.NOSPACE)]


@on_loop
async def test_tiny_quota_accepts_small_writes(tmp_path: Path) -> None:
    async with running(tmp_path, "a", quota_bytes=24 * 1024) as nodes:
        node = nodes.by_name["a"]
        await until_async(lambda: node.machine.cluster_version)
        for number in range(20):
            assert not node.maintenance.over_quota(300), number
            await put(node, b"k%d" % number)
        assert node.maintenance.over_quota(100_000)


@on_loop
async def test_quota_alarm_rejects_puts_until_disarmed(tmp_path: Path) -> None:
    async with running(tmp_path, "a", quota_bytes=1 << 20) as nodes:
        node = nodes.by_name["a"]
        for number in range(40):
            await put(node, b"k%d" % number, bytes(20_000))
        # The last puts are included once they reach the store.
        await until_async(lambda: node.maintenance.over_quota(500_000))
        await until_async(lambda: node.status.alarms() == [(node.member_id, rpc_pb2.NOSPACE)])
        with pytest.raises(EtcdError) as error:
            await put(node, b"more")
        assert error.value == errors.NO_SPACE
        assert "alarm:NOSPACE" in node.status.endpoint().errors[0]
        disarm = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.DEACTIVATE,
            memberID=node.member_id,
            alarm=rpc_pb2.NOSPACE,
        )
        await node.write_async(CommandKind.ALARM, disarm.SerializeToString())
        assert await put(node, b"more") > 0


@on_loop
async def test_compaction_sweeps_in_the_background_and_defragmentation_frees_space(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", compaction_sleep_ms=0.0) as nodes:
        node = nodes.by_name["a"]
        for _ in range(50):
            await put(node, b"same", bytes(100_000))
        before = node.status.endpoint()
        request = rpc_pb2.CompactionRequest(revision=node.revision)
        await node.write_async(CommandKind.COMPACT, request.SerializeToString())
        with pytest.raises(EtcdError) as error:
            await get(node, b"same", revision=3)
        assert error.value == errors.COMPACTED
        await until_async(lambda: node.machine.swept)
        await node.maintenance.defragment()
        assert node.status.endpoint().db_size < before.db_size // 2
        assert (await get(node, b"same")).kvs[0].version == 50
        assert await put(node, b"same") > 0


@on_loop
async def test_stop_cancels_a_running_defragmentation_and_rejects_the_next(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", b"1")
        files = runtime_of(node).opened.files
        copy_store = files.copy_store

        def copy_during_shutdown(*arguments) -> None:
            time_limits.until(lambda: runtime_of(node).swaps.closed, "shutdown reaches the store")
            copy_store(*arguments)

        files.copy_store = copy_during_shutdown
        asyncio.get_running_loop().count_real_time()
        both = [asyncio.ensure_future(node.maintenance.defragment()) for _ in range(2)]
        await asyncio.sleep(0.1)
        await node.stop()
        first, second = await asyncio.gather(*both, return_exceptions=True)
        assert isinstance(first, EtcdError) and "cancel" in first.message
        assert second == errors.STOPPED
        (node,) = await nodes.start_all("a")
        assert (await get(node, b"k")).kvs[0].value == b"1"


@pytest.mark.integration
@on_loop
async def test_large_range_is_streamed_in_chunks(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await asyncio.gather(*(put(node, b"k%05d" % n) for n in range(5000)))
        request = rpc_pb2.RangeRequest(key=b"k", range_end=b"l")
        pieces = [piece async for piece in node.kv.range_chunks(request, 50_000)]
        whole = rpc_pb2.RangeResponse.FromString(b"".join(body for _, body, _ in pieces))
        assert whole.count == 5000
        assert [kv.key for kv in whole.kvs] == [b"k%05d" % n for n in range(5000)]
        assert [last for _, _, last in pieces] == [False] * (len(pieces) - 1) + [True]
        assert max(len(body) for _, body, _ in pieces) < 150_000
        limited = rpc_pb2.RangeRequest(key=b"k", range_end=b"l", limit=37)
        pieces = [piece async for piece in node.kv.range_chunks(limited, 50_000)]
        part = rpc_pb2.RangeResponse.FromString(b"".join(body for _, body, _ in pieces))
        assert (len(part.kvs), part.count, part.more) == (37, 5000, True)


@pytest.mark.integration
@on_loop
async def test_sorted_range_is_streamed_in_chunks(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        keys = [b"k%02d" % n for n in reversed(range(20))]
        for key in keys:
            await put(node, key, bytes(500_000))
        request = rpc_pb2.RangeRequest(key=b"k", range_end=b"l", sort_target="MOD", limit=19)
        pieces = [body async for _, body, _ in node.kv.range_chunks(request, 50_000)]
        whole = rpc_pb2.RangeResponse.FromString(b"".join(pieces))
        assert ([kv.key for kv in whole.kvs], whole.count, whole.more) == (keys[:19], 20, True)
        assert max(map(len, pieces)) < 5_000_000


@on_loop
async def test_backup_stream_length_is_accepted_by_etcd_clients(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", bytes(100_000))
        chunks = [chunk async for chunk in snapshot_chunks(node, 4096)]
        total = sum(len(blob) for blob, _ in chunks)
        assert total % 512 == 0
        assert chunks[-1][1] == 0
        assert chunks[0][1] == total - 4096


@pytest.mark.integration
@pytest.mark.parametrize("cause", ["the store grew", "the store is rewritten"])
@on_loop
async def test_slow_backup_client_does_not_block_the_member(tmp_path: Path, cause: str) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        for number in range(20):
            await put(node, b"%d" % number, os.urandom(100_000))
        with ExitStack() as changed:
            if cause == "the store grew":
                changed.enter_context(
                    patch("kvstore.store.member.data.store_streams.MAX_STREAM_GROWTH_BYTES", -1)
                )
            backup = snapshot_chunks(node, 4096)
            taken = (await anext(backup))[0]
            stream = next(iter(runtime_of(node).streams._streams))
            if cause == "the store is rewritten":
                await node.maintenance.defragment()
            await until_async(lambda: stream._is_spilled)
            await put(node, b"k", b"later")
            taken += b"".join([blob async for blob, _ in backup])
        assert list(runtime_of(node).scratch_dir().iterdir()) == []
    (tmp_path / "backup").write_bytes(taken)
    with BoltFile(tmp_path / "backup", len(taken)) as file:
        assert len(list(file.records(b"key"))) == 20


@on_loop
async def test_backup_fails_with_an_error_when_its_store_is_closed(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        for number in range(20):
            await put(node, b"%d" % number, os.urandom(100_000))
        backup = snapshot_chunks(node, 4096)
        await anext(backup)
        for stream in runtime_of(node).streams._streams:
            stream.stop()
        with pytest.raises(EtcdError, match="was canceled"):
            async for _ in backup:
                pass
        assert not runtime_of(node).streams._streams


@pytest.mark.integration
@on_loop
async def test_concurrent_backups_are_limited(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        with patch("kvstore.store.member.data.backups.MAX_BACKUPS", 1):
            first = snapshot_chunks(node, 4096)
            await anext(first)
            with pytest.raises(EtcdError) as error:
                await anext(snapshot_chunks(node, 4096))
            assert error.value == errors.TOO_MANY_REQUESTS
            await first.aclose()
            assert [blob async for blob, _ in snapshot_chunks(node, 4096)]


@on_loop
async def test_moving_leadership(tmp_path: Path) -> None:
    # All votes must be persisted within one election timeout for the transfer to succeed.
    async with running(tmp_path, "a", "b", "c", election_ms=1_500) as nodes:
        leader = await nodes.leader()
        other = next(node for node in nodes.by_name.values() if node is not leader)
        with pytest.raises(EtcdError) as error:
            await other.cluster.move_leader(leader.member_id, 1.0)
        assert error.value == errors.NOT_LEADER
        with pytest.raises(EtcdError) as error:
            await leader.cluster.move_leader(12345, 1.0)
        assert error.value == errors.BAD_LEADER_TRANSFEREE
        await leader.cluster.move_leader(other.member_id, 10.0)
        await until_async(lambda: other.is_leader)


@pytest.mark.patches
@on_loop
async def test_disk_failure_stops_the_member_permanently(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]

        def fail(*_: Any) -> None:
            raise OSError(5, "Input/output error")

        runtime_of(node).opened.wal.write = fail  # type: ignore[method-assign]
        waiting = asyncio.ensure_future(put(node, b"k"))
        reason = await asyncio.wait_for(node.wait_stopped(), 5)
        assert reason.kind is StopKind.DISK
        assert reason.fatal
        assert node.stopped
        await node.stop()
        with pytest.raises(EtcdError) as error:
            await waiting
        assert error.value == errors.STOPPED


@on_loop
async def test_final_wal_write_precedes_later_writes(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        core, loop = runtime_of(node).core, runtime_of(node).loop
        await until_async(lambda: core.persisting is None)
        final_write = core.final_batch()
        assert final_write is not None
        writing = asyncio.ensure_future(loop.write_last(final_write))
        await asyncio.sleep(0)
        request = rpc_pb2.PutRequest(key=b"k").SerializeToString()
        results: list[Any] = []
        node.write(CommandKind.PUT, request, lambda *answer: results.append(answer))
        loop.turn_now()
        await writing
        await until_async(lambda: results)
        assert not node.stopped
