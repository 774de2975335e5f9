"""Tests that watch events, short reads and the quota alarm account for held entries."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import (
    NOSPACE,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.limits import SHORT_TXN_KEYS, UNPINNED_READS
from kvstore.store.member.reads.read_jobs import Read, ReadJobs
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.features import KNOWN, ZOOKEEPER, features_payload
from kvstore.store.statemachine.limits import SMALL_RANGE_KEYS, SMALL_RANGE_RECORDS
from kvstore.store.statemachine.znodes.payloads import read_outcome, write_payload, writes_payload
from kvstore.store.statemachine.znodes.types import Acl, Create, SetData
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.cluster import Cluster
from tests.unit.store.member.nodes import put, running
from tests.unit.store.statemachine.kit import Bench, finish
from tests.unit.store.statemachine.stores import open_store
from tests.unit.store.watch.model import create, take


def test_previous_values_are_read_from_held_entries() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    stream = leader.core.hub.open(lambda: None)
    stream.request(create(b"k", prev_kv=True))
    for value in (b"1", b"2"):
        cluster.put(leader, b"k", value)
        cluster.settle()
    cluster.command(leader, CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"k"))
    cluster.settle()
    events = [event for response in take(stream) for event in response.events]
    assert [event.prev_kv.value for event in events] == [b"", b"1", b"2"]
    assert leader.core.machine.holds


@pytest.mark.parametrize(
    ("deleted", "live", "is_small"),
    [(0, 0, True), (3, 3, True), (0, SMALL_RANGE_KEYS, False), (SMALL_RANGE_RECORDS, 0, False)],
)
def test_transaction_is_held_unless_the_member_must_read_a_large_range(
    deleted: int, live: int, is_small: bool
) -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    prefix = {"key": b"k/", "range_end": b"k0"}
    for number in range(deleted):
        cluster.put(leader, b"k/%d" % number)
    cluster.command(leader, CommandKind.DELETE_RANGE, DeleteRangeRequest(**prefix))
    cluster.settle()
    for number in range(live):
        cluster.put(leader, b"k/%d" % number)
    cluster.settle()
    request = TxnRequest(success=[{"request_put": {"key": b"k/new"}}, {"request_range": prefix}])
    outcome = cluster.command(leader, CommandKind.TXN, request)
    cluster.settle()
    found = TxnResponse.FromString(outcome.value.body).responses[1].response_range
    assert (found.count, found.kvs[-1].key) == (live + 1, b"k/new")
    for peer in cluster.peers.values():
        assert peer.core.machine.revision == outcome.value.revision
        assert peer.core.machine.holds == (is_small or peer is not leader)


def test_znode_writes_are_sliced_until_deleted_keys_are_indexed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A held batch does not yield, and a delete scans the node's former children."""
    monkeypatch.setattr("kvstore.store.statemachine.mvcc.SLICE_RECORDS", 10)
    cluster = Cluster()
    leader = cluster.elect()
    machine = leader.core.machine

    def create_is_held(path: str) -> bool:
        operation = Create(path, b"", (Acl(31, "world", "anyone"),), 0)
        payload = write_payload(b"/zookeeper/", 0, 0, (), [operation])
        outcome = cluster.command(leader, CommandKind.ZNODES, payload)
        cluster.settle()
        assert not read_outcome(outcome.value.body).code
        return machine.holds

    features = features_payload({ZOOKEEPER: KNOWN[ZOOKEEPER]}, list(machine.members))
    cluster.command(leader, CommandKind.FEATURES, features)
    puts = [{"request_put": {"key": b"%d" % number}} for number in range(30)]
    cluster.command(leader, CommandKind.TXN, TxnRequest(success=puts))
    cluster.settle()
    assert machine.index_deleted_keys()
    assert not create_is_held("/a")
    while machine.index_deleted_keys():
        pass
    assert create_is_held("/b")


def test_pipelined_znode_writes_of_several_sessions_are_held() -> None:
    cluster = Cluster(1)
    leader = cluster.elect()
    machine = leader.core.machine
    features = features_payload({ZOOKEEPER: KNOWN[ZOOKEEPER]}, list(machine.members))
    cluster.command(leader, CommandKind.FEATURES, features)
    cluster.settle()
    while machine.index_deleted_keys():
        pass
    create = write_payload(b"/zookeeper/", 0, 0, (), [Create("/a")])
    cluster.command(leader, CommandKind.ZNODES, create)
    cluster.settle()
    cluster.tick(2)
    before = machine.revision
    assert not machine.holds
    payload = writes_payload(b"/zookeeper/", 0, 0, (), [[SetData("/a", b"")]] * 16)
    for _ in range(9):
        cluster.command(leader, CommandKind.ZNODES, payload)
    cluster.settle()
    assert machine.revision == before + 9 * 16
    assert machine.holds


def test_short_reads_match_a_model_even_if_their_callbacks_commit(tmp_path: Path) -> None:
    bench, rng = Bench(open_store("lmdb", tmp_path / "db")), random.Random(3)
    jobs = ReadJobs(lambda: bench.machine, lambda: 0.0)
    model: dict[bytes, bytes] = {}
    answers: list[tuple[bytes, bytes | None]] = []

    def read(key: bytes, commits: bool) -> None:
        def done(result: Any, _error: EtcdError | None) -> None:
            pairs = RangeResponse.FromString(result.body).kvs
            answers.append((key, pairs[0].value if pairs else None))
            if commits:
                bench.machine.settle()

        jobs.add(Read(lambda view: view.range(RangeRequest(key=key)), done, short=True))

    for step in range(200):
        key = b"%d" % rng.randrange(5)
        if rng.random() < 0.3:
            model.pop(key, None)
            entry = bench.entry(DeleteRangeRequest(key=key))
        else:
            model[key] = b"%d" % step
            entry = bench.entry(PutRequest(key=key, value=model[key]))
        finish(bench.machine.begin([entry], hold=True))
        count, commits = rng.choice((1, 3, 3, UNPINNED_READS + 1)), rng.random() < 0.2
        keys = [b"%d" % rng.randrange(5) for _ in range(count)]
        for each in keys:
            read(each, commits)
        assert not jobs.step()
        assert answers == [(each, model.get(each)) for each in keys]
        assert bench.machine.holds == (not commits and count <= UNPINNED_READS)
        answers.clear()
    bench.machine.settle()
    bench.store.close()


@on_loop
async def test_last_held_write_raises_the_quota_alarm(tmp_path: Path) -> None:
    async with running(tmp_path, "a", quota_bytes=150_000) as nodes:
        node = nodes.by_name["a"]
        await until_async(lambda: node.machine.cluster_version)
        await put(node, b"k", bytes(200_000))
        await until_async(lambda: node.status.alarms() == [(node.member_id, NOSPACE)])


GET = {"request_range": {"key": b"k"}}


@pytest.mark.parametrize(
    ("request_", "is_short"),
    [
        (TxnRequest(success=[GET] * SHORT_TXN_KEYS), True),
        (TxnRequest(compare=[{"key": b"other"}], success=[GET], failure=[GET]), True),
        (TxnRequest(success=[GET] * (SHORT_TXN_KEYS + 1)), False),
        (TxnRequest(compare=[{"key": b"x", "range_end": b"y"}], success=[GET]), False),
        (TxnRequest(success=[GET, {"request_range": {"key": b"a", "range_end": b"z"}}]), False),
        (TxnRequest(success=[GET], failure=[{"request_txn": {"success": [GET]}}]), False),
    ],
)
@on_loop
async def test_transaction_of_a_few_keys_is_a_short_read(
    tmp_path: Path, request_: TxnRequest, is_short: bool
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", b"held")
        with patch.object(node.kv, "read", wraps=node.kv.read) as read:
            result = await awaited(lambda done: node.kv.read_txn(request_, True, done))
        assert read.call_args.kwargs["short"] is is_short
        first = TxnResponse.FromString(result.body).responses[0]
        assert first.response_range.kvs[0].value == b"held"
