"""A write reserves its cost before it is proposed, and cannot exceed it."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from kvstore.base.disk_size import deletion_limit_bytes
from kvstore.base.memory import MEMORY, Reservation
from kvstore.errors import PERMISSION_DENIED, STOPPED, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    Compare,
    DeleteRangeRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
    TxnResponse,
)
from kvstore.store.member.limits import GROWTH_IN_FLIGHT_BYTES
from kvstore.store.member.peer_rpc import FEATURES
from kvstore.store.member.writes import surveyor
from kvstore.store.statemachine import (
    MEMBER,
    AuthChange,
    AuthMethod,
    CommandKind,
    Principal,
    decode,
)
from kvstore.store.statemachine.cost import CostMeter
from kvstore.store.statemachine.features import BASELINE, METERED_WRITES
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, grant, put, running

pytestmark = pytest.mark.integration

MIB = 1024**2
PREFIX = {"key": b"a/", "range_end": b"a0"}
EXISTS = Compare(target="VERSION", result="GREATER", **PREFIX)


async def txn(node, *operations, principal=None, **fields):
    payload = TxnRequest(success=operations, **fields).SerializeToString()
    return TxnResponse.FromString(
        (await node.write_async(CommandKind.TXN, payload, principal)).body
    )


async def fill(node, count, value=b"v"):
    await txn(node, *({"request_put": {"key": b"a/%d" % n, "value": value}} for n in range(count)))


def copies(count):
    return [{"request_put": {"key": b"a/%d" % n, "ignore_value": True}} for n in range(count)]


def compares(transactions):
    return [{"request_txn": {"compare": [EXISTS] * 64}}] * transactions


def proposed_kinds(node):
    """Returns a list to which the kinds of the node's proposals are appended."""
    kinds = []
    proposals = runtime_of(node).core.proposals

    class Recorder:
        def write(self, data, done):
            kinds.append((decode(data)[0], len(proposals)))
            return done

        def read(self, read):
            return read

        def confirm(self, ready):
            return ready

        def __getattr__(self, _name):
            return lambda *_arguments: None

    runtime_of(node).core.recorder = Recorder()
    return kinds


def is_idle(node):
    shares = node.admission.work, node.admission.growth, MEMORY.responses, MEMORY.requests
    return not any(share.used_bytes or share.waiting for share in shares)


@pytest.mark.parametrize(
    ("operations", "reason"),
    [
        (
            compares(63),
            "examines at least 524[0-9]+ keys or KiB of values, and the limit is 524288",
        ),
        ([{"request_range": PREFIX}] * 128, "result takes at least [0-9]+ bytes"),
        (copies(200) * 3, "copies [0-9]+ bytes with ignore_value, and the limit is 8388608"),
    ],
    ids=["work", "memory", "growth"],
)
@on_loop
async def test_a_write_that_costs_too_much_does_not_enter_the_log(tmp_path, operations, reason):
    async with running(tmp_path, "a", quota_bytes=16 * MIB, max_request_bytes=8 * MIB) as nodes:
        node = nodes.by_name["a"]
        await fill(node, 200, bytes(20_000))
        last_index = runtime_of(node).core.raft.last_index
        with pytest.raises(EtcdError, match=f"write is too expensive: .*{reason}") as raised:
            await txn(node, *operations)
        assert raised.value.code == Code.RESOURCE_EXHAUSTED
        assert raised.value.outcome_known
        assert runtime_of(node).core.raft.last_index == last_index
        assert is_idle(node)


@on_loop
async def test_a_user_without_permission_learns_nothing_about_the_cost(tmp_path):
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node, 200)
        for change, request in (
            (AuthChange.USER_ADD, AuthUserAddRequest(name="root", options={"no_password": True})),
            (AuthChange.USER_ADD, AuthUserAddRequest(name="guest", options={"no_password": True})),
            (AuthChange.USER_GRANT_ROLE, AuthUserGrantRoleRequest(user="root", role="root")),
            (AuthChange.ENABLE, AuthEnableRequest()),
        ):
            await node.users.change(change, request.SerializeToString(), MEMBER)
        root, guest = (Principal(AuthMethod.CERTIFICATE, name) for name in ("root", "guest"))
        for operations in (compares(63), copies(1)):
            with pytest.raises(EtcdError) as raised:
                await txn(node, *operations, principal=guest)
            assert raised.value == PERMISSION_DENIED
        with pytest.raises(EtcdError, match="write is too expensive"):
            await txn(node, *compares(63), principal=root)
        assert (await txn(node, *copies(1), principal=root)).succeeded


@pytest.mark.patches
@on_loop
async def test_a_write_whose_keys_grow_on_the_way_is_measured_again(tmp_path):
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        follower = next(each for each in nodes.by_name.values() if each is not leader)
        await fill(follower, 4)
        await txn(follower, *copies(1))
        kinds = proposed_kinds(follower)

        # The copies are measured while the values are still small.
        growing = [put(follower, b"a/%d" % n, bytes(MIB)) for n in range(4)]
        await asyncio.gather(*growing, *(txn(follower, *copies(4)) for _ in range(6)))
        metered = [pending for kind, pending in kinds if kind == CommandKind.METERED]
        assert len(metered) == 12
        assert max(metered[6:]) < GROWTH_IN_FLIGHT_BYTES // (4 * MIB)
        for node in nodes.by_name.values():
            (pair,) = (await get(node, b"a/3")).kvs
            assert (len(pair.value), pair.version) == (MIB, 8)
        await until_async(lambda: is_idle(follower))


@on_loop
async def test_cheap_writes_pass_the_expensive_ones_that_wait(tmp_path):
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node, 4, bytes(MIB // 4))
        growth = node.admission.growth
        growth.add(growth.large_limit_bytes)
        copying = asyncio.gather(*(txn(node, *copies(4)) for _ in range(40)))
        await until_async(lambda: growth.waiting)
        await put(node, b"other")
        await txn(node, {"request_put": {"key": b"other", "ignore_value": True}})
        assert (await get(node, b"a/0")).kvs[0].version == 1
        growth.add(-growth.large_limit_bytes)
        await copying
        assert (await get(node, b"a/0")).kvs[0].version == 41


@pytest.mark.parametrize("kind", [CommandKind.DELETE_RANGE, CommandKind.LEASE_REVOKE])
@on_loop
async def test_deleting_many_keys_waits_for_its_turn_but_needs_no_allowance(tmp_path, kind):
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        lease = await grant(node, 600)
        await txn(
            node, *({"request_put": {"key": b"a/%d" % n, "lease": lease}} for n in range(1000))
        )
        work = node.admission.work
        work.add(work.large_limit_bytes)
        request = DeleteRangeRequest(**PREFIX)
        if kind is CommandKind.LEASE_REVOKE:
            request = LeaseRevokeRequest(ID=lease)
        deleting = asyncio.ensure_future(node.write_async(kind, request.SerializeToString()))
        await until_async(lambda: work.waiting)
        assert (await get(node, count_only=True, **PREFIX)).count == 1000
        work.add(-work.large_limit_bytes)
        await deleting
        assert (await get(node, count_only=True, **PREFIX)).count == 0
        assert METERED_WRITES not in node.machine.features


@on_loop
async def test_modest_writes_in_flight_do_not_starve_a_large_one(tmp_path):
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await asyncio.gather(*(put(node, b"a/%d" % n, bytes(MIB)) for n in range(10)))
        growth = node.admission.growth
        with Reservation(growth) as modest:
            modest.resize(growth.modest_bytes)
            assert (await txn(node, *copies(10))).succeeded


@on_loop
async def test_contenders_for_a_lock_share_the_scan_of_its_queue(tmp_path, monkeypatch):
    scan, scanned = CostMeter._scan, []

    def record(meter, bounds, *arguments):
        scanned.append(bounds)
        return scan(meter, bounds, *arguments)

    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node, 600)
        monkeypatch.setattr(CostMeter, "_scan", record)
        monkeypatch.setattr(surveyor, "_KNOWN_S", 3600)
        oldest = {"request_range": {"limit": 1, "sort_target": "CREATE", **PREFIX}}
        for number in range(10):
            response = await txn(node, {"request_put": {"key": b"a/lock%d" % number}}, oldest)
            assert response.responses[1].response_range.count == 601 + number
        assert len(scanned) <= 1


@on_loop
async def test_a_delete_whose_tombstones_exceed_their_space_is_rejected(tmp_path):
    assert deletion_limit_bytes(2048 * MIB) == 1280 * MIB
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node, 4000)
        node.admission._surveyor._max_deletion_bytes = 600_000
        everything = DeleteRangeRequest(**PREFIX).SerializeToString()
        with pytest.raises(EtcdError, match=r"limit is 600000; delete them in several"):
            await node.write_async(CommandKind.DELETE_RANGE, everything)
        assert (await get(node, count_only=True, **PREFIX)).count == 4000
        for digit in b"0123456789":
            part = DeleteRangeRequest(key=b"a/%c" % digit, range_end=b"a/%c" % (digit + 1))
            await node.write_async(CommandKind.DELETE_RANGE, part.SerializeToString())
        assert (await get(node, count_only=True, **PREFIX)).count == 0


@pytest.mark.patches
@on_loop
async def test_copies_wait_for_the_compactions_that_make_room(tmp_path):
    settings = {"quota_bytes": 4 * MIB, "auto_compaction_quota_percent": 50}
    async with running(tmp_path, "a", **settings) as nodes:
        node = nodes.by_name["a"]
        await fill(node, 4, bytes(MIB // 4))
        core = runtime_of(node).core
        write, used = core.write, []

        def recording(kind, *arguments):
            if kind == CommandKind.METERED:
                used.append(node.machine.used_bytes)
            write(kind, *arguments)

        with patch.object(core, "write", recording):
            for _ in range(20):
                await txn(node, *copies(4))
        assert len(used) == 20
        assert max(used) < 4 * MIB


@on_loop
async def test_a_member_that_catches_up_on_copies_keeps_its_file_small(tmp_path):
    """It reaches the limit of its file with compacted versions that it has not removed yet."""
    settings = {"quota_bytes": 4 * MIB, "auto_compaction_quota_percent": 50}
    async with running(tmp_path, "a", "b", "c", **settings) as nodes:
        leader = await nodes.leader()
        follower = next(each for each in nodes.by_name.values() if each is not leader)
        await fill(leader, 4, bytes(MIB // 4))
        await txn(leader, *copies(1))
        runtime = runtime_of(follower)
        with runtime.space.growth.paused():
            for _ in range(40):
                await txn(leader, *copies(4))
        sizes = []

        def has_caught_up():
            sizes.append(runtime.opened.files.store_sizes().total_bytes)
            return follower.revision == leader.revision

        await until_async(has_caught_up, timeout_s=120)
        assert max(sizes) < 12 * MIB


@on_loop
async def test_a_write_that_gets_no_turn_is_rejected_before_it_times_out(tmp_path):
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await fill(node, 100)
        work = node.admission.work
        work.add(work.large_limit_bytes)
        began = node.clock()
        with pytest.raises(EtcdError) as raised:
            await txn(node, *compares(1))
        assert (raised.value, work.rejections) == (TOO_MANY_REQUESTS, 1)
        assert node.clock() - began < runtime_of(node).timing.request_s

        waiting = asyncio.ensure_future(txn(node, *compares(1)))
        await until_async(lambda: work.waiting)
        await node.stop()
        with pytest.raises(EtcdError) as raised:
            await waiting
        assert raised.value == STOPPED
        work.add(-work.large_limit_bytes)
        assert is_idle(node)


@on_loop
async def test_only_writes_that_need_an_allowance_enable_the_feature(tmp_path):
    async with running(tmp_path, "a", "b", "c") as nodes:
        node = await nodes.leader()
        await fill(node, 100)
        oldest = {"request_range": {"limit": 1, "sort_target": "CREATE", **PREFIX}}
        response = await txn(node, {"request_put": {"key": b"a/lock"}}, oldest)
        assert response.responses[1].response_range.count == 101
        await txn(node, *({"request_range": {"key": b"a/%d" % n}} for n in range(50)))
        await node.write_async(
            CommandKind.DELETE_RANGE,
            DeleteRangeRequest(key=b"b", range_end=b"c").SerializeToString(),
        )
        assert METERED_WRITES not in node.machine.features

        copy = PutRequest(key=b"a/1", ignore_value=True).SerializeToString()
        await node.write_async(CommandKind.PUT, copy)
        assert METERED_WRITES in node.machine.features


@pytest.mark.patches
@on_loop
async def test_with_an_older_member_writes_are_limited_but_have_no_allowance(tmp_path):
    async def supported(_request):
        return list(BASELINE)

    async with running(tmp_path, "a", "b", "c") as nodes:
        node = await nodes.leader()
        older = next(each for each in nodes.by_name.values() if each is not node)
        runtime_of(older).register_rpc(FEATURES, supported)
        await fill(node, 200)
        kinds = proposed_kinds(node)
        assert (await txn(node, *copies(2), compare=[EXISTS])).succeeded
        with pytest.raises(EtcdError, match="write is too expensive"):
            await txn(node, *compares(63))
        assert [kind for kind, _ in kinds] == [CommandKind.TXN]
        assert METERED_WRITES not in node.machine.features


@pytest.mark.patches
@on_loop
async def test_writes_that_read_values_are_measured_once_too_many_are_pending(tmp_path):
    async with running(tmp_path, "a", max_request_bytes=128 * MIB) as nodes:
        node = nodes.by_name["a"]
        await fill(node, 1, b"old")
        kinds = proposed_kinds(node)
        operations = {"request_put": {"key": b"b"}}, {"request_range": {"key": b"a/0"}}
        writes = asyncio.gather(*(txn(node, *operations) for _ in range(20)))
        await asyncio.sleep(0)
        assert len(kinds) == 8
        for response in await writes:
            assert response.responses[1].response_range.kvs[0].value == b"old"
        assert len(kinds) == 20
