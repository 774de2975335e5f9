"""Tests of the disk and state machine invariants on valid and invalid histories."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvstore import errors
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    CORRUPT,
    AlarmRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine.command import CommandKind, expiry_payload
from kvstore.store.statemachine.tables import LEASES, META, REVISIONS, lease_id, revision_key
from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.wal.log import Wal, WalIdentity
from raft.messages import Append, AppendReply, Heartbeat, RequestVote, VoteReply
from raft.types import HardState
from tests.sim.checks.observer import Invariant
from tests.sim.checks.stubs import StubProcess, StubWorld, apply, command, entry, expect_violation
from tests.sim.invariants.i17_promises_are_durable import PromisesAreDurable
from tests.sim.invariants.i21_one_revision_per_write import OneRevisionPerWrite
from tests.sim.invariants.i22_revisions_monotonic import MonotonicRevisions
from tests.sim.invariants.i23_versions_count_puts import VersionsCountPuts
from tests.sim.invariants.i24_historical_reads import StableHistoricalReads
from tests.sim.invariants.i25_nothing_after_a_failed_write import NothingAfterAFailedWrite
from tests.sim.invariants.i26_state_matches_applied_index import StateMatchesAppliedIndex
from tests.sim.invariants.i27_no_silent_truncation import NoSilentTruncation
from tests.sim.invariants.i28_replicas_agree import ReplicasAgree
from tests.sim.invariants.i29_differences_raise_the_alarm import DifferencesRaiseTheAlarm
from tests.sim.invariants.i30_atomic_transactions import AtomicTransactions
from tests.sim.invariants.i38_no_early_lease_expiry import NoEarlyLeaseExpiry
from tests.sim.invariants.i39_expiry_in_own_term import ExpiryInOwnTerm
from tests.sim.invariants.i40_revocation_is_exact import RevocationIsExact
from tests.sim.invariants.i54_no_renewal_after_revocation import NoRenewalAfterRevocation
from tests.sim.invariants.i59_bounded_expiry import BoundedExpiry
from tests.sim.invariants.i60_repair_before_voting import RepairBeforeVoting
from tests.sim.prng import Prng
from tests.sim.storage.disk import CrashPolicy, VirtualDisk
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.committed_log import committed_log_of
from tests.sim.tracking.durable import DurableLog, durable_logs, image_of
from tests.unit.store.storage.wal.kit import DIRECTORY

S = 1_000_000_000


@pytest.fixture
def world() -> StubWorld:
    return StubWorld()


def make(kind: type[Invariant], world: StubWorld) -> Any:
    return kind(world)  # type: ignore[arg-type]


def put(key: bytes, value: bytes = b"", lease: int = 0) -> bytes:
    return command(CommandKind.PUT, PutRequest(key=key, value=value, lease=lease))


def delete(key: bytes) -> bytes:
    return command(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=key))


def grant(number: int, ttl_s: int = 5) -> bytes:
    return command(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=number, TTL=ttl_s))


def write_to_store(p: StubProcess, table: str, key: bytes, record: bytes | None) -> None:
    """Modifies the store directly, bypassing the state machine."""
    txn = p.machine._store.write()
    if record is None:
        txn.delete(table, key)
    else:
        txn.put(table, key, record)
    txn.commit()
    txn.close()
    p.machine._cache.committed(None, p.machine.revision)  # so that reads see the change


def replace_pair(p: StubProcess, key: bytes, revision: int, value: bytes) -> None:
    """Overwrites the value of a key that was created at `revision`."""
    kv = KeyValue(key=key, value=value, create_revision=revision, mod_revision=revision, version=1)
    write_to_store(p, REVISIONS, revision_key(revision, 0), kv.SerializeToString())


# ---- the disk


class ProcessWithWal:
    """A process with a log on a virtual disk."""

    def __init__(self, world: StubWorld) -> None:
        self.disk = VirtualDisk(Prng(1))
        self.p = StubProcess(world)
        self.p.disk = self.disk  # type: ignore[attr-defined]
        identity = WalIdentity(0xC1, 1)
        self.wal = Wal.create(
            self.disk.session(), DIRECTORY, identity, base=(1, 1), hard_state=HardState(1, 0, 1)
        )
        self.p.wal = self.wal  # type: ignore[assignment]

    def write(self, hard_state: HardState | None, *indexes: int, sync: bool = True) -> None:
        term = hard_state.term if hard_state else self.p.raft.term
        new = [entry(index, term) for index in indexes]
        self.p.raft.term = term
        self.p.raft.append(*new)
        self.wal.write(self.wal.encode(hard_state, new), sync)


def test_i17_promises_are_durable(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(PromisesAreDurable, world), logged.p
    invariant.started(p)
    logged.write(HardState(2, 3, 1), 2, 3)
    invariant.sent(p, VoteReply(1, 3, 2, True))
    invariant.sent(p, AppendReply(1, 3, 2, 3, False, 0, 0))
    logged.write(HardState(3, 1, 1), 4, sync=False)
    for message in (
        VoteReply(1, 2, 3, True),
        RequestVote(1, 2, 3, 3, 2, False),
        Append(1, 2, 3, 3, 2, 1, ()),
        Heartbeat(1, 2, 3, 1, 0),
        AppendReply(1, 2, 2, 4, False, 0, 0),
    ):
        with expect_violation("I17"):
            invariant.sent(p, message)
    logged.write(None)
    invariant.sent(p, RequestVote(1, 2, 3, 4, 3, False))
    with expect_violation("I17"):
        invariant.sent(p, VoteReply(1, 2, 3, True))  # The durable vote is for another member.


def test_i17_promised_entries_must_match_the_disk(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(PromisesAreDurable, world), logged.p
    invariant.started(p)
    logged.write(HardState(2, 3, 1), 2, 3)
    p.raft.append(entry(3, 1))
    with expect_violation("I17"):
        invariant.sent(p, AppendReply(1, 3, 2, 3, False, 0, 0))
    with expect_violation("I17"):
        invariant.applied(p, [entry(4, 2)], [])


def test_i17_tracked_log_matches_the_disk(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.begin(logged.p)  # type: ignore[arg-type]
    logged.write(HardState(2, 3, 1), 2, 3, 4)
    logged.write(HardState(3, 1, 1), 3)
    log, image = recorder.of(logged.p), image_of(logged.p)  # type: ignore[arg-type]
    assert log is not None
    for each in (log, image):
        assert (each.hard_state, each.base, each.terms) == (HardState(3, 1, 1), (1, 1), [2, 3])
    logged.wal.reset(9, 3, HardState(3, 1, 9))
    assert (log.base, log.last) == ((9, 3), 9)


def test_i17_periodically_scans_the_durable_image(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(PromisesAreDurable, world), logged.p
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.set_for_test(p, DurableLog(HardState(2, 3, 1), (1, 1), [2]))  # type: ignore[arg-type]
    with expect_violation("I17"):
        for _ in range(200):
            invariant.sent(p, VoteReply(1, 3, 2, True))


def test_i25_nothing_after_a_failed_write(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(NothingAfterAFailedWrite, world), logged.p
    invariant.started(p)
    logged.write(HardState(2, 3, 1), 2)
    invariant.sent(p, VoteReply(1, 3, 2, True))
    invariant.stepped(p)
    logged.disk.arm("sync")
    with pytest.raises(DiskError):
        logged.write(HardState(3, 3, 1), 3)
    invariant.stepped(p)
    invariant.sent(p, Heartbeat(1, 3, 2, 1, 0))  # The loop has not seen the error yet.
    p.runtime.loop._running = False
    with expect_violation("I25"):
        invariant.sent(p, Heartbeat(1, 3, 2, 1, 0))
    p.runtime.loop._running = True
    for _ in range(21):
        world.now_ns += S // 10
        invariant.stepped(p)
    with expect_violation("I25"):
        invariant.sent(p, Heartbeat(1, 3, 2, 1, 0))
    logged.wal._writer.sync()  # Bypass the WAL's own check for earlier failures.
    with expect_violation("I25"):
        invariant.stopped(p, "killed")


def test_i27_durable_entries_are_never_truncated(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(NoSilentTruncation, world), logged.p
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.begin(p)  # type: ignore[arg-type]
    logged.write(HardState(2, 3, 1), 2, 3, 4)
    recorder.end(p)  # type: ignore[arg-type]
    p.restarted()
    invariant.started(p)
    whole = p.start.entries
    p.start.entries = [entry(2, 2), entry(3, 5)]  # An unsynced entry from a later leader.
    invariant.started(p)
    for entries in (whole[:2], [entry(2, 1), *whole[1:]]):
        p.start.entries = entries
        with expect_violation("I27"):
            invariant.started(p)
    p.start.entries = whole
    p.start.hard_state = HardState(1, 0, 1)
    with expect_violation("I27"):
        invariant.started(p)


def test_i27_only_a_written_entry_replaces_one_of_a_later_term(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(NoSilentTruncation, world), logged.p
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.begin(p)  # type: ignore[arg-type]
    logged.write(HardState(4, 1, 1), 2, 3)
    logged.wal.write(logged.wal.encode(HardState(5, 0, 1), [entry(2, 3)]), False)
    recorder.end(p)  # type: ignore[arg-type]
    p.restarted()
    p.start.entries = [entry(2, 3)]
    invariant.started(p)
    for entries in ([entry(2, 2)], [entry(2, 4), entry(3, 3)]):
        p.start.entries = entries
        with expect_violation("I27"):
            invariant.started(p)


def test_i27_power_losses_are_survived(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(NoSilentTruncation, world), logged.p
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.begin(p)  # type: ignore[arg-type]
    logged.write(HardState(2, 3, 1), 2, 3)
    logged.write(None, 4, sync=False)
    recorder.end(p)  # type: ignore[arg-type]
    logged.disk.power_loss(CrashPolicy.DROP_ALL)
    _, recovered = Wal.open(logged.disk.session(), DIRECTORY, keep_after=1)
    p.start = SimpleNamespace(
        unloaded=None,
        hard_state=recovered.hard_state,
        base=recovered.base,
        entries=recovered.entries,
        votes_from_term=0,
    )
    invariant.started(p)


def test_i27_lost_disk_is_allowed_if_a_majority_has_the_entries(world: StubWorld) -> None:
    logged = ProcessWithWal(world)
    invariant, p = make(NoSilentTruncation, world), logged.p
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.begin(p)  # type: ignore[arg-type]
    logged.write(HardState(2, 3, 1), 2, 3)
    recorder.end(p)  # type: ignore[arg-type]
    world.decided = p.machine.members, 3
    p.start = SimpleNamespace(
        unloaded=None, hard_state=HardState(3, 1, 0), base=(0, 0), entries=[], votes_from_term=3
    )
    for other, last_term in ((2, 3), (3, 2)):
        log = DurableLog(HardState(3, 2, 1), (1, 1), [2, 2, last_term])
        recorder.set_for_test(StubProcess(world, other), log)  # type: ignore[arg-type]
    with expect_violation("I27"):
        invariant.started(p)
    log.record_batch(None, [(4, 3)])
    invariant.started(p)
    p.start.votes_from_term = 0
    with expect_violation("I27"):
        invariant.started(p)


def test_i60_repair_before_voting(world: StubWorld) -> None:
    p, invariant = StubProcess(world), make(RepairBeforeVoting, world)
    recorder = durable_logs(world)  # type: ignore[arg-type]
    recorder.set_for_test(p, DurableLog(HardState(2, 3, 1), (1, 1), [2, 2]))  # type: ignore[arg-type]
    recorder.end(p)  # type: ignore[arg-type]
    committed_log_of(world).record_applied(p, [entry(2, 2)])  # type: ignore[arg-type]
    p.repair_term = 11
    invariant.started(p)
    invariant.sent(p, VoteReply(1, 3, 12, False))
    with expect_violation("I60"):
        invariant.sent(p, VoteReply(1, 3, 12, True))
    p.raft.append(entry(2, 2))
    p.raft.log.stable = 2
    invariant.sent(p, VoteReply(1, 3, 12, True))  # entry 3 was never committed


# ---- revisions and versions


def test_i21_one_revision_per_write(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(OneRevisionPerWrite, world)
    for p in (one, two):
        invariant.started(p)
    txn = TxnRequest(success=[RequestOp(request_put=PutRequest(key=key)) for key in (b"a", b"b")])
    datas = [put(b"a"), delete(b"x"), command(CommandKind.TXN, txn), delete(b"a"), grant(7)]
    apply(one, *datas, watchers=[invariant])
    entries, results = apply(two, *datas)
    results[4] = results[4]._replace(revision=results[4].revision + 1)
    with expect_violation("I21"):
        invariant.applied(two, entries, results)


def test_i21_subrevisions_are_in_order(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(OneRevisionPerWrite, world)
    invariant.started(one)
    entries, results = apply(one, put(b"a"))
    record = one.machine._store.read().get(REVISIONS, revision_key(2, 0))
    write_to_store(one, REVISIONS, revision_key(2, 2), record)
    with expect_violation("I21"):
        invariant.applied(one, entries, results)


def test_i22_revisions_are_monotonic(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(MonotonicRevisions, world)
    canonical_history_of(world).resume(one)  # type: ignore[arg-type]
    apply(one, put(b"a"), put(b"a"), watchers=[invariant])
    invariant.changed(one)
    apply(one, command(CommandKind.COMPACT, CompactionRequest(revision=3)), watchers=[invariant])
    invariant.changed(one)
    state = one.machine._state
    one.machine._state = state._replace(compact_revision=1)
    with expect_violation("I22"):
        invariant.changed(one)
    two.machine._state = state._replace(revision=2)
    with expect_violation("I22"):
        invariant.started(two)
    two.machine._state = state
    invariant.started(two)


def test_i23_versions_count_puts(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(VersionsCountPuts, world)
    apply(one, put(b"a"), put(b"a"), delete(b"a"), put(b"a"), watchers=[invariant])
    entries, results = apply(one, put(b"a"))
    at = revision_key(one.machine.revision, 0)
    record = one.machine._store.read().get(REVISIONS, at)
    assert record is not None
    write_to_store(one, REVISIONS, at, record.replace(b"\x20\x02", b"\x20\x05"))
    with expect_violation("I23"):
        invariant.applied(one, entries, results)


def test_i24_historical_reads_are_stable(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(StableHistoricalReads, world)
    recorder = make(OneRevisionPerWrite, world)
    datas = [put(b"a", b"%d" % number) for number in range(5)]
    apply(one, *datas, put(b"b"), watchers=[recorder])
    apply(one, command(CommandKind.COMPACT, CompactionRequest(revision=4)), watchers=[recorder])
    invariant.phase_ended("safety")
    write_to_store(
        one, REVISIONS, revision_key(7, 0), b"\x0a\x01b\x10\x07\x18\x07\x20\x01\x2a\x01x"
    )
    with expect_violation("I24"):
        invariant.phase_ended("safety")


def test_i24_compacted_and_future_revisions_are_rejected(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(StableHistoricalReads, world)
    recorder = make(OneRevisionPerWrite, world)
    apply(one, *[put(b"a", b"%d" % number) for number in range(5)], watchers=[recorder])
    one.machine._state = one.machine._state._replace(compact_revision=3)
    invariant.phase_ended("safety")
    view = one.machine.view
    for revision, compact in ((6, -1), (9, 3)):
        wrong = one.machine._state._replace(revision=revision, compact_revision=compact)

        def lying(wrong: Any = wrong) -> Any:
            right, one.machine._state = one.machine._state, wrong
            try:
                return view()
            finally:
                one.machine._state = right

        one.machine.view = lying  # type: ignore[method-assign]
        with expect_violation("I24"):
            invariant.phase_ended("safety")


def test_i26_state_matches_the_applied_index(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(StateMatchesAppliedIndex, world)
    recorder = make(OneRevisionPerWrite, world)
    datas = [put(b"a"), put(b"b"), grant(7)]
    apply(one, *datas, watchers=[recorder])
    apply(two, *datas)
    invariant.started(two)
    invariant.installed(two, 4, 2)
    with expect_violation("I26"):
        invariant.installed(two, 5, 2)
    state = two.machine._state
    two.machine._state = state._replace(applied_index=3)
    with expect_violation("I26"):
        invariant.started(two)  # Entry 4 granted the lease.
    two.machine._state = state._replace(applied_index=2)
    with expect_violation("I26"):
        invariant.started(two)
    two.machine._state = state
    write_to_store(
        two, REVISIONS, revision_key(3, 0), b"\x0a\x01b\x10\x03\x18\x03\x20\x01\x2a\x01x"
    )
    with expect_violation("I26"):
        invariant.started(two)


# ---- equality of members


def test_i28_results_are_equal_on_all_members(world: StubWorld) -> None:
    one, two, three = (StubProcess(world, number) for number in (1, 2, 3))
    invariant = make(ReplicasAgree, world)
    datas = [put(b"a", b"1"), delete(b"x")]
    apply(one, *datas, watchers=[invariant])
    entries, results = apply(two, *datas, watchers=[invariant])
    canonical_history_of(world)._latest = None  # type: ignore[arg-type]
    results[1] = results[1]._replace(error=errors.NO_SPACE)
    canonical_history_of(world).resume(three)  # type: ignore[arg-type]
    two.incarnation = 2
    canonical_history_of(world)._revision[two.name] = 1  # type: ignore[arg-type]
    with expect_violation("I28"):
        invariant.applied(two, entries, results)
    with expect_violation("I28"):
        apply(three, put(b"a", b"2"), datas[1], watchers=[invariant])


def test_i28_changes_are_compared_in_the_store(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(ReplicasAgree, world)
    data = put(b"a", b"1")
    apply(one, data, watchers=[invariant])
    entries, results = apply(two, data)
    write_to_store(
        two, REVISIONS, revision_key(2, 0), b"\x0a\x01a\x10\x02\x18\x02\x20\x01\x2a\x012"
    )
    with expect_violation("I28"):
        invariant.applied(two, entries, results)


def test_i28_whole_states_are_hashed(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(ReplicasAgree, world)
    data = put(b"a", b"1")
    for p in (one, two):
        apply(p, data)
    invariant.phase_ended("safety")
    write_to_store(two, META, b"cluster_version", b"9")
    with expect_violation("I28"):
        invariant.phase_ended("end")
    two.machine._state = two.machine._state._replace(alarms=frozenset({(2, int(CORRUPT))}))
    invariant.phase_ended("end")


def test_i29_differences_raise_the_alarm(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(DifferencesRaiseTheAlarm, world)
    apply(one, put(b"a", b"1"))
    apply(two, put(b"a", b"1"))

    def pass_time(until_s: int) -> None:
        while world.now_ns < until_s * S:
            world.now_ns += S
            invariant.stepped(one)

    pass_time(100)
    write_to_store(
        two, REVISIONS, revision_key(2, 0), b"\x0a\x01a\x10\x02\x18\x02\x20\x01\x2a\x012"
    )
    pass_time(120)
    with expect_violation("I29"):
        pass_time(140)
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=2, alarm=CORRUPT)
    apply(one, command(CommandKind.ALARM, alarm))
    pass_time(300)


# ---- transactions and leases


def test_i30_all_or_nothing(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(AtomicTransactions, world)
    guarded = TxnRequest(
        compare=[Compare(key=b"a", target=Compare.VERSION, result=Compare.EQUAL, version=1)],
        success=[RequestOp(request_put=PutRequest(key=b"b"))],
        failure=[RequestOp(request_delete_range=DeleteRangeRequest(key=b"a"))],
    )
    data = command(CommandKind.TXN, guarded)
    apply(one, put(b"a"), data, put(b"a"), data, put(b"c", lease=99), watchers=[invariant])
    # Apply a transaction's failure branch although its compare succeeds.
    wrong = TxnRequest(success=guarded.failure)
    entries, results = apply(one, put(b"a"), command(CommandKind.TXN, wrong))
    entries[1] = entry(entries[1].index, entries[1].term, data)
    with expect_violation("I30"):
        invariant.applied(one, entries, results)


def test_i30_rejected_entry_changes_nothing(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(AtomicTransactions, world)
    entries, results = apply(one, put(b"a"))
    results[0] = results[0]._replace(error=errors.LEASE_NOT_FOUND)
    with expect_violation("I30"):
        invariant.applied(one, entries, results)


def test_i30_response_matches_the_model(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(AtomicTransactions, world)
    txn = TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"a"))])
    apply(one, command(CommandKind.TXN, txn), watchers=[invariant])
    entries, results = apply(one, command(CommandKind.TXN, txn))
    results[0] = results[0]._replace(body=b"")
    invariant.applied(one, entries, results)  # No response is built if no client is waiting.
    entries, results = apply(one, command(CommandKind.TXN, txn))
    results[0] = results[0]._replace(body=b"\x10\x00" + results[0].body[2:])
    with expect_violation("I30"):
        invariant.applied(one, entries, results)


def expire(number: int, term: int, member_id: int = 1) -> bytes:
    return command(CommandKind.LEASE_EXPIRE, expiry_payload(term, [number], 0), member_id=member_id)


@pytest.mark.parametrize("many", [False, True])
def test_i38_leases_do_not_expire_early(world: StubWorld, many: bool) -> None:
    one = StubProcess(world)
    one.core.lessor.try_renew = lambda lease_id, now: 10
    one.core.lessor.renew = lambda lease_ids, now, done: done([0, 10], None)
    invariant = make(NoEarlyLeaseExpiry, world)
    invariant.started(one)
    apply(one, grant(7, 10), grant(8, 10), watchers=[invariant])
    for number in (7, 8):
        invariant.lease_event("granted", number, 10, one)
    world.now_ns = 6 * S
    if many:
        one.core.lessor.renew([7, 8], 0.0, lambda ttls, error: None)
    else:
        one.core.lessor.try_renew(8, 0.0)
    invariant.lease_event("renewed", 8, 10, one)
    world.now_ns = int(9.5 * S)  # A clock at 110 % shows more than 10 s.
    apply(one, expire(7, 2), watchers=[invariant])
    world.now_ns = 15 * S
    with expect_violation("I38"):
        apply(one, expire(8, 2), watchers=[invariant])


def test_i38_unrenewed_lease_does_not_expire_early(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(NoEarlyLeaseExpiry, world)
    apply(one, grant(7, 10), watchers=[invariant])
    invariant.lease_event("granted", 7, 10, one)
    world.now_ns = 9 * S
    with expect_violation("I38"):
        apply(one, expire(7, 2), watchers=[invariant])


def test_i39_expiry_applies_only_in_its_term(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(ExpiryInOwnTerm, world)
    one.raft.lead(2)
    invariant.changed(one)
    apply(one, grant(7), put(b"a", lease=7), expire(7, 1), watchers=[invariant])
    entries, results = apply(one, expire(7, 2))
    entries[0] = entries[0]._replace(data=expire(7, 1))
    with expect_violation("I39"):
        invariant.applied(one, entries, results)
    with expect_violation("I39"):
        apply(one, expire(7, 2, member_id=2), watchers=[invariant])


def test_i40_revocation_is_exact(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(RevocationIsExact, world)
    revoke = command(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7))
    apply(
        one, grant(7), put(b"a", lease=7), put(b"b", lease=7), put(b"b"), revoke,
        watchers=[invariant],
    )  # fmt: skip
    apply(one, grant(7), put(b"a", lease=7), watchers=[invariant])
    # The revocation deletes the wrong key.
    entries, results = apply(one, delete(b"b"))
    entries[0] = entries[0]._replace(data=revoke)
    with expect_violation("I40"):
        invariant.applied(one, entries, results)


def test_i40_all_members_have_the_same_leases(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(RevocationIsExact, world)
    data = grant(7)
    apply(one, data, watchers=[invariant])
    entries, results = apply(two, data)
    write_to_store(two, LEASES, lease_id(7), None)
    del two.machine._ledger.leases[7]
    with expect_violation("I40"):
        invariant.applied(two, entries, results)


@pytest.mark.parametrize("many", [False, True])
def test_i54_revoked_leases_are_not_renewed(world: StubWorld, many: bool) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    waiting: list[Any] = []
    two.core.renew = lambda _which, done: waiting.append(done)
    two.core.try_renew = lambda _lease_id: 0
    invariant = make(NoRenewalAfterRevocation, world)
    invariant.started(two)

    def renew() -> None:
        two.core.renew([8, 7] if many else [7], lambda ttls, error: None)

    def respond(ttl_s: int) -> None:
        waiting.pop()([60, ttl_s] if many else [ttl_s], None)
        invariant.stepped(two)

    apply(one, grant(7), grant(8), watchers=[invariant])
    renew()
    world.now_ns = 1 * S
    revoke = command(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7))
    apply(one, revoke, watchers=[invariant])
    respond(60)  # The renewal started before the revocation.
    world.now_ns = 2 * S
    renew()
    respond(0)
    renew()
    with expect_violation("I54"):
        respond(60)


@pytest.mark.parametrize("reads", [0, 2])
def test_i59_slow_disks_delay_expiry_by_a_few_syncs(world: StubWorld, reads: int) -> None:
    world.params.slow_sync_ns = S // 2
    one = StubProcess(world)
    one.core.try_renew = one.core.renew = lambda *_: 10
    invariant = make(BoundedExpiry, world)
    invariant.started(one)
    world.now_ns = S
    one.raft.lead(2)
    invariant.changed(one)
    apply(one, grant(7, 10), watchers=[invariant])
    world.now_ns = 16 * S  # The limit is the TTL, an election timeout, six syncs and a second.
    invariant.stepped(one)
    one.core.try_renew(7)
    one.disk.slow_reads_ns += [15 * S] * 9 + [20 * S] * reads  # Only later reads count.
    world.now_ns = 31 * S + reads * S // 2
    invariant.stepped(one)
    world.now_ns += S // 2
    with expect_violation("I59"):
        invariant.stepped(one)
