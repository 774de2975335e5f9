"""Tests of the client-facing invariants and the oracle on valid and invalid histories."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.watch import limits
from raft.messages import ForwardRead, Heartbeat, HeartbeatReply, ReadReply
from tests.linear.history import (
    KV,
    Compare,
    Delete,
    Event,
    Outcome,
    Put,
    Range,
    Response,
    Txn,
    WatchRecord,
    WatchResponse,
    deleted,
)
from tests.sim.checks.observer import Invariant, ViolationError
from tests.sim.checks.oracle import Oracle
from tests.sim.checks.stubs import (
    StubProcess,
    StubWorld,
    apply,
    command,
    done,
    entry,
    expect_violation,
    invoke,
    watch,
)
from tests.sim.invariants.i08_committed_entries_immutable import CommittedEntriesImmutable
from tests.sim.invariants.i18_reads_see_acknowledged_writes import ReadsSeeAcknowledgedWrites
from tests.sim.invariants.i19_read_replies_match_requests import ReadRepliesMatchRequests
from tests.sim.invariants.i20_reads_monotonic import MonotonicReads
from tests.sim.invariants.i21_one_revision_per_write import OneRevisionPerWrite
from tests.sim.invariants.i31_watches_monotonic import MonotonicWatches
from tests.sim.invariants.i32_no_duplicate_events import NoDuplicateEvents
from tests.sim.invariants.i33_exact_watch_events import ExactWatchEvents
from tests.sim.invariants.i34_atomic_watch_revisions import AtomicWatchRevisions
from tests.sim.invariants.i35_progress_notifications import AccurateProgressNotifications
from tests.sim.invariants.i36_watch_compaction import WatchCompaction
from tests.sim.invariants.i37_nothing_before_the_start import NothingBeforeTheStart
from tests.sim.invariants.i41_fencing_tokens_grow import FencingTokensGrow
from tests.sim.invariants.i48_rejected_requests import RejectedRequestsHaveNoEffect
from tests.sim.invariants.i50_stalled_clients_are_bounded import StalledClientsAreBounded


@pytest.fixture
def world() -> StubWorld:
    return StubWorld()


def make(kind: type[Invariant], world: StubWorld) -> Any:
    return kind(world)  # type: ignore[arg-type]


def put(key: bytes, value: bytes = b"") -> bytes:
    return command(CommandKind.PUT, PutRequest(key=key, value=value))


# ---- reads


@pytest.mark.parametrize("read", [Range(b"a"), Txn(success=(Range(b"a"),))])
def test_i18_reads_see_acknowledged_writes(world: StubWorld, read: Any) -> None:
    invariant = make(ReadsSeeAcknowledgedWrites, world)
    early = invoke(invariant, 2, 5, read)
    write = invoke(invariant, 1, 10, Put(b"a", b"1"))
    done(invariant, write, 20, Response(7))
    stale = invoke(invariant, 2, 30, Range(b"a", serializable=True))
    done(invariant, stale, 40, Response(3))
    done(invariant, early, 40, Response(6))
    late = invoke(invariant, 2, 50, read)
    done(invariant, late, 60, Response(7))
    late = invoke(invariant, 2, 70, read)
    with expect_violation("I18"):
        done(invariant, late, 80, Response(6))


def test_i18_leader_confirms_reads_only_in_its_own_term(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(ReadsSeeAcknowledgedWrites, world)
    one.raft.append(entry(2, 2), entry(3, 3))
    one.raft.lead(3)
    invariant.sent(one, ReadReply(1, 2, 3, 3, (1,)))
    with expect_violation("I18"):
        invariant.sent(one, ReadReply(1, 2, 3, 2, (1,)))


def test_i19_read_replies_match_requests(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant, recorder = (
        make(ReadRepliesMatchRequests, world),
        make(CommittedEntriesImmutable, world),
    )
    invariant.sent(two, ForwardRead(2, 1, 3, (1, 2)))
    invariant.sent(one, ReadReply(1, 2, 3, 1, (1,)))
    for reply in (ReadReply(1, 2, 4, 1, (2,)), ReadReply(3, 2, 3, 1, (2,))):
        with expect_violation("I19"):
            invariant.sent(one, reply)
    one.raft.append(entry(2, 3), entry(3, 3), commit=3)
    recorder.changed(one)
    invariant.sent(two, ForwardRead(2, 1, 3, (3,)))
    with expect_violation("I19"):
        invariant.sent(one, ReadReply(1, 2, 3, 2, (3,)))
    with expect_violation("I19"):
        invariant.sent(two, ForwardRead(2, 1, 4, (1,)))


def test_i19_majority_must_acknowledge_the_same_round(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(ReadRepliesMatchRequests, world)
    reads = one.raft._state.reads
    learner = 4  # With a voter as the requester, no round is needed.

    def round_of(number: int, context: int) -> None:
        reads.round_reads = [(learner, context)]
        for peer in (2, 3):
            invariant.sent(one, Heartbeat(1, peer, 2, 1, number))

    round_of(1, 10)
    invariant.sent(two, HeartbeatReply(2, 1, 2, 1, 1))
    invariant.sent(one, ReadReply(1, learner, 2, 1, (10,)))
    round_of(2, 11)
    invariant.sent(two, HeartbeatReply(2, 1, 2, 1, 1))
    with expect_violation("I19"):
        invariant.sent(one, ReadReply(1, learner, 2, 1, (11,)))
    # A duplicated request joins two rounds, and the first is sufficient.
    round_of(3, 12)
    round_of(4, 12)
    invariant.sent(two, HeartbeatReply(2, 1, 2, 3, 1))
    invariant.sent(one, ReadReply(1, learner, 2, 1, (12,)))
    with expect_violation("I19"):
        invariant.sent(one, ReadReply(1, learner, 2, 1, (13,)))


def test_i20_reads_are_monotonic(world: StubWorld) -> None:
    invariant = make(MonotonicReads, world)
    overlapping = invoke(invariant, 2, 5, Range(b"a"))
    done(invariant, invoke(invariant, 1, 10, Range(b"a")), 20, Response(7))
    done(invariant, overlapping, 30, Response(6))
    with expect_violation("I20"):
        done(invariant, invoke(invariant, 2, 40, Range(b"a")), 50, Response(6))


# ---- watches


def kv(key: bytes, mod: int, *, value: bytes = b"", create: int = 0, version: int = 1) -> KV:
    return KV(key, value, create or mod, mod, version)


def events(revision: int, *items: Event, progress: bool = False, **more: Any) -> WatchResponse:
    return WatchResponse(0, revision, tuple(items), progress=progress, **more)


def was_put(key: bytes, mod: int, **more: Any) -> Event:
    return Event("put", kv(key, mod, **more))


A2 = was_put(b"a", 2)
B3 = was_put(b"b", 3)
A4 = was_put(b"a", 4, create=2, version=2)
GONE5 = Event("delete", deleted(b"a", 5))
TXN6 = (was_put(b"a", 6), was_put(b"b", 6, create=3, version=2))


@pytest.fixture
def history(world: StubWorld) -> StubWorld:
    """Creates revisions 2 to 6: put a, put b, put a, delete a, and a transaction that puts both."""
    one = StubProcess(world)
    recorder = make(OneRevisionPerWrite, world)
    both = [RequestOp(request_put=PutRequest(key=key)) for key in (b"a", b"b")]
    apply(
        one,
        put(b"a"),
        put(b"b"),
        put(b"a"),
        command(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"a")),
        command(CommandKind.TXN, TxnRequest(success=both)),
        watchers=[recorder],
    )
    return world


def test_i31_watch_revisions_are_monotonic(history: StubWorld) -> None:
    invariant = make(MonotonicWatches, history)
    record = WatchRecord(1, b"a", None, 2)
    watch(invariant, record, events(2, A2), events(4, A4), events(4, progress=True))
    with expect_violation("I31"):
        watch(invariant, record, events(4, A2))
    with expect_violation("I31"):
        watch(invariant, record, events(3, progress=True))


def test_i32_no_duplicate_events(history: StubWorld) -> None:
    invariant = make(NoDuplicateEvents, history)
    record, other = WatchRecord(1, b"a", b"z", 2), WatchRecord(1, b"a", b"z", 2)
    watch(invariant, record, events(2, A2), events(6, *TXN6))
    watch(invariant, other, events(2, A2))
    with expect_violation("I32"):
        watch(invariant, record, events(6, TXN6[1]))


def test_i33_watch_receives_exactly_the_matching_events(history: StubWorld) -> None:
    invariant = make(ExactWatchEvents, history)
    created = events(2, created=True)
    watch(invariant, WatchRecord(1, b"a", b"z", 0), created, events(3, B3), events(4, A4))
    puts_of_a = WatchRecord(1, b"a", None, 2, filters=frozenset({"delete"}))
    watch(invariant, puts_of_a, events(4, A2, A4), events(5, progress=True), events(6, TXN6[0]))
    watch(
        invariant,
        WatchRecord(1, b"a", b"z", 6),
        events(6, TXN6[0], fragment=True),
        events(6, TXN6[1]),
    )
    for wrong in (events(4, A4), events(4, A2, A4), events(3, A2, was_put(b"b", 3, value=b"x"))):
        with expect_violation("I33"):
            watch(invariant, WatchRecord(1, b"a", b"z", 2), wrong)
    with expect_violation("I33"):
        watch(invariant, WatchRecord(1, b"a", None, 0), created, events(2, A2))
    with expect_violation("I33"):
        watch(invariant, WatchRecord(1, b"a", b"z", 6), events(6, TXN6[0]))


def test_i34_revisions_are_delivered_atomically(history: StubWorld) -> None:
    invariant = make(AtomicWatchRevisions, history)
    record = WatchRecord(1, b"a", b"z", 2)
    watch(invariant, record, events(4, A4), events(5, GONE5))
    watch(invariant, record, events(6, TXN6[0], fragment=True), events(6, TXN6[1]))
    with expect_violation("I34"):
        watch(invariant, record, events(6, TXN6[1]))
    watch(invariant, record, events(7, was_put(b"a", 7), fragment=True))
    with expect_violation("I34"):
        watch(invariant, record, events(7, progress=True))


def test_i35_progress_notifications_follow_all_events(history: StubWorld) -> None:
    invariant = make(AccurateProgressNotifications, history)
    record = WatchRecord(1, b"a", None, 2)
    watch(invariant, record, events(2, A2), events(3, progress=True), events(4, A4))
    with expect_violation("I35"):
        watch(invariant, record, events(5, progress=True))
    watch(invariant, record, events(5, GONE5), events(5, progress=True))
    with expect_violation("I35"):
        watch(invariant, record, events(5, GONE5))


def test_i36_only_compacted_watches_are_canceled(history: StubWorld) -> None:
    recorder = make(OneRevisionPerWrite, history)
    one = history.processes["n1"]
    apply(one, command(CommandKind.COMPACT, CompactionRequest(revision=4)), watchers=[recorder])
    invariant = make(WatchCompaction, history)
    ended = WatchResponse(0, 0, canceled=True, compact_revision=4)
    watch(invariant, WatchRecord(1, b"a", None, 2), events(2, A2), ended)
    with expect_violation("I36"):
        watch(invariant, WatchRecord(1, b"a", None, 4), ended)
    with expect_violation("I36"):
        watch(invariant, WatchRecord(1, b"a", b"z", 2), events(3, A2, B3), ended)
    with expect_violation("I36"):
        watch(invariant, WatchRecord(1, b"a", None, 2), replace(ended, compact_revision=5))


def test_i37_nothing_before_the_start(history: StubWorld) -> None:
    invariant = make(NothingBeforeTheStart, history)
    record = WatchRecord(1, b"a", None, 4, prev_kv=True)
    with_prev = replace(A4, prev=A2.kv)
    watch(invariant, record, events(4, with_prev), events(4, progress=True))
    watch(invariant, record, events(5, replace(GONE5, prev=A4.kv)))
    watch(invariant, WatchRecord(1, b"a", None, 4), events(4, A4))
    for wrong in (events(3, progress=True), events(2, A2), events(4, A4), events(5, GONE5)):
        with expect_violation("I37"):
            watch(invariant, record, wrong)
    with expect_violation("I37"):
        watch(invariant, WatchRecord(1, b"a", None, 4), events(4, with_prev))
    with expect_violation("I37"):
        watch(invariant, record, events(4, Event("put", kv(b"a", 4), A2.kv)))


def test_i37_compacted_prev_kv_may_be_omitted(history: StubWorld) -> None:
    invariant = make(NothingBeforeTheStart, history)
    record = WatchRecord(1, b"a", None, 4, prev_kv=True)
    recorder = make(OneRevisionPerWrite, history)
    compact = command(CommandKind.COMPACT, CompactionRequest(revision=4))
    apply(history.processes["n1"], compact, watchers=[recorder])
    watch(invariant, record, events(4, A4))
    with expect_violation("I37"):
        watch(invariant, record, events(5, GONE5))


def test_i50_stalled_clients_are_bounded(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(StalledClientsAreBounded, world)
    stream = SimpleNamespace(_queue=[b""] * 128, _bytes=2**20, _watchers={})
    one.hub._streams.append(stream)

    def sample() -> None:
        for _ in range(32):
            invariant.stepped(one)

    sample()
    stream._bytes = 2**40
    with expect_violation("I50"):
        sample()
    stream._bytes, stream._queue = 0, [b""] * 2 * limits.MESSAGES_QUEUED_MAX
    with expect_violation("I50"):
        sample()
    stream._queue, stream._watchers = [], range(limits.WATCHERS_PER_STREAM_MAX + 1)
    with expect_violation("I50"):
        sample()


# ---- locks, rejected requests and the oracle


def lock(client: int, call: int, invariant: Any) -> Any:
    request = Txn((Compare(b"lock", "create", "=", 0),), (Put(b"lock", b"%d" % client),))
    return invoke(invariant, client, call, request)


def fenced(token: int) -> Txn:
    return Txn((Compare(b"a", "create", "=", token),), (Put(b"x", b"1"),))


def test_i41_fencing_tokens_increase(history: StubWorld) -> None:
    invariant = make(FencingTokensGrow, history)
    taken = Response(7, succeeded=True)
    done(invariant, lock(1, 10, invariant), 20, taken)
    done(invariant, lock(2, 30, invariant), 40, Response(9, succeeded=False))
    done(invariant, lock(2, 50, invariant), 60, replace(taken, revision=9))
    with expect_violation("I41"):
        done(invariant, lock(1, 70, invariant), 80, replace(taken, revision=8))
    done(invariant, invoke(invariant, 1, 90, fenced(2)), 95, Response(4, succeeded=True))
    done(invariant, invoke(invariant, 1, 90, fenced(2)), 95, Response(6, succeeded=False))
    with expect_violation("I41"):
        done(invariant, invoke(invariant, 1, 90, fenced(2)), 95, Response(6, succeeded=True))


def test_i48_rejected_requests_have_no_effect(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(RejectedRequestsHaveNoEffect, world)
    ops = [invoke(invariant, 1, n, Put(b"a", b"1.%d" % n)) for n in range(4)]
    done(invariant, ops[0], 10, None, Outcome.REFUSED)
    apply(one, put(b"a", b"1.1"), put(b"a", b"1.2"), watchers=[invariant])
    with expect_violation("I48"):
        done(invariant, ops[1], 10, None, Outcome.REFUSED)
    with expect_violation("I48"):
        apply(one, put(b"a", b"1.0"), watchers=[invariant])
    done(invariant, ops[2], 20, None, Outcome.UNKNOWN)
    with expect_violation("I48"):
        apply(one, put(b"a", b"1.2"), watchers=[invariant])


@pytest.fixture
def oracle_with_history(history: StubWorld) -> Oracle:
    """Returns an oracle that has seen revisions 2 to 6 and their values."""
    oracle: Oracle = make(Oracle, history)
    invoke(oracle, 9, 0, Put(b"a", b""))
    return oracle


def respond(oracle: Oracle, request: Any, response: Response, client: int = 1) -> None:
    done(oracle, invoke(oracle, client, 1, request), 2, response)


def test_oracle_accepts_responses_that_match_the_history(oracle_with_history: Oracle) -> None:
    respond(oracle_with_history, Put(b"a", b""), Response(4))
    respond(oracle_with_history, Range(b"a", serializable=True), Response(3, (A2.kv,), 1))
    respond(oracle_with_history, Range(b"a"), Response(5))
    respond(oracle_with_history, Delete(b"a"), Response(5, deleted=1))
    respond(oracle_with_history, Delete(b"zz"), Response(5))
    respond(oracle_with_history, Range(b"a", b"z"), Response(6, (TXN6[0].kv, TXN6[1].kv), 2))
    respond(oracle_with_history, Range(b"a", b"z", revision=3, limit=1), Response(6, (A2.kv,), 2))
    respond(oracle_with_history, Range(b"a", b"z", count_only=True), Response(6, count=2))
    txn = Txn(success=(Put(b"a", b""), Put(b"b", b"")))
    respond(oracle_with_history, txn, Response(6, succeeded=True, parts=(Response(6), Response(6))))
    read = Response(0, (TXN6[0].kv,), 1)
    respond(
        oracle_with_history, Txn(success=(Range(b"a"),)), Response(6, succeeded=True, parts=(read,))
    )
    assert oracle_with_history.checked == 10


@pytest.mark.parametrize(
    ("request_", "response", "fragment"),
    [
        (Range(b"a"), Response(6, (kv(b"a", 6, value=b"never"),), 1), "phantom"),
        (Range(b"a"), Response(6, (A4.kv,), 1), "was not there"),
        (Range(b"a"), Response(5, (A4.kv,), 1), "was not there"),
        (Range(b"a", b"z"), Response(6, (TXN6[0].kv,), 1), "missing"),
        (Range(b"a", b"z"), Response(6, (TXN6[1].kv, TXN6[0].kv), 2), "order"),
        (Range(b"a", b"z", count_only=True), Response(6, count=3), "counted"),
        (Put(b"a", b"lost"), Response(4), "took effect"),
        (Delete(b"a"), Response(4, deleted=1), "deletions"),
        (Delete(b"b"), Response(5, deleted=0), "leaves"),
        (Txn(success=(Put(b"c", b""),)), Response(6, succeeded=True), "took effect"),
        (
            Txn(success=(Range(b"a"),)),
            Response(6, succeeded=True, parts=(Response(0, (A4.kv,)),)),
            "was not there",
        ),
        (
            Txn(success=(Range(b"a"), Delete(b"q"))),
            Response(6, succeeded=True, parts=(Response(0, (kv(b"a", 3),)), Response(0))),
            "saw",
        ),
    ],
)
def test_oracle_rejects_incorrect_responses(
    oracle_with_history: Oracle, request_: Any, response: Response, fragment: str
) -> None:
    with pytest.raises(ViolationError, match=f"^oracle: .*{fragment}"):
        respond(oracle_with_history, request_, response)


def test_oracle_requires_monotonic_sessions(oracle_with_history: Oracle) -> None:
    respond(oracle_with_history, Range(b"a"), Response(5))
    respond(oracle_with_history, Range(b"a", serializable=True), Response(3, (A2.kv,), 1))
    respond(oracle_with_history, Range(b"b"), Response(4, (B3.kv,), 1), client=2)
    with expect_violation("oracle"):
        respond(oracle_with_history, Range(b"b"), Response(4, (B3.kv,), 1))


def test_oracle_defers_checks_until_the_revision_is_applied(
    oracle_with_history: Oracle, history: StubWorld
) -> None:
    one = history.processes["n1"]
    respond(oracle_with_history, Put(b"c", b"new"), Response(7))
    oracle_with_history.phase_ended("safety")
    with expect_violation("oracle"):
        oracle_with_history.phase_ended("end")
    apply(one, put(b"c", b"new"), watchers=[oracle_with_history])
    oracle_with_history.phase_ended("end")
    respond(oracle_with_history, Put(b"c", b"other"), Response(8))
    with expect_violation("oracle"):
        apply(one, put(b"c", b"new2"), watchers=[oracle_with_history])


def test_oracle_rejects_a_request_applied_twice(world: StubWorld) -> None:
    one = StubProcess(world)
    oracle = make(Oracle, world)
    data = put(b"a")
    apply(one, data, put(b"a"), watchers=[oracle])
    with expect_violation("oracle"):
        apply(one, data, watchers=[oracle])
