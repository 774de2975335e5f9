"""Tests of the Raft invariants on valid and invalid histories."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.store.member import limits
from kvstore.store.statemachine import ApplyResult
from raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.progress import Progress
from raft.types import (
    ConfChange,
    ConfChangeKind,
    ConfState,
    EntryKind,
    HardState,
    Role,
    SnapshotMeta,
)
from tests.sim.checks.observer import Invariant
from tests.sim.checks.stubs import StubProcess, StubWorld, entry, expect_violation
from tests.sim.invariants import ALL
from tests.sim.invariants.i01_one_leader_per_term import OneLeaderPerTerm
from tests.sim.invariants.i02_term_and_vote_monotonic import MonotonicTermAndVote
from tests.sim.invariants.i03_one_vote_per_term import OneVotePerTerm
from tests.sim.invariants.i04_leaders_only_append import LeadersOnlyAppend
from tests.sim.invariants.i05_commit_in_own_term import CommitInOwnTerm
from tests.sim.invariants.i06_logs_match import LogsMatch
from tests.sim.invariants.i07_leaders_are_complete import LeadersAreComplete
from tests.sim.invariants.i08_committed_entries_immutable import CommittedEntriesImmutable
from tests.sim.invariants.i09_one_change_at_a_time import OneChangeAtATime
from tests.sim.invariants.i10_quorums_intersect import QuorumsIntersect, quorums_intersect
from tests.sim.invariants.i11_commit_needs_a_quorum import CommitNeedsAQuorum
from tests.sim.invariants.i12_stable_leader import StableLeader
from tests.sim.invariants.i13_indexes_in_order import IndexesInOrder
from tests.sim.invariants.i14_indexes_monotonic import MonotonicIndexes
from tests.sim.invariants.i15_snapshots_match_log import SnapshotsMatchLog
from tests.sim.invariants.i16_queues_are_bounded import QueuesAreBounded
from tests.sim.invariants.i49_former_members_excluded import FormerMembersExcluded
from tests.sim.invariants.i56_leaders_can_write import LeadersCanWrite

CHANGE = int(EntryKind.CONF_CHANGE)


@pytest.fixture
def world() -> StubWorld:
    return StubWorld()


def make(kind: type[Invariant], world: StubWorld) -> Any:
    return kind(world)  # type: ignore[arg-type]


def test_every_invariant_has_a_number_a_title_and_a_source() -> None:
    numbers = [kind.number for kind in ALL]
    assert len(set(numbers)) == len(ALL) == 62
    assert all(kind.title and kind.source for kind in ALL)
    expected = [*range(1, 45), *range(46, 63)]
    assert numbers == [f"I{number}" for number in expected] + ["oracle"]


def test_i1_one_leader_per_term(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(OneLeaderPerTerm, world)
    one.raft.lead(2)
    invariant.changed(one)
    two.raft.lead(3)
    invariant.changed(two)
    with expect_violation("I1"):
        invariant.sent(two, Append(2, 3, 2, 1, 1, 1, ()))
    two.raft.lead(2)
    with expect_violation("I1"):
        invariant.changed(two)


def test_i2_term_and_vote_never_regress(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(MonotonicTermAndVote, world)
    invariant.started(one)
    one.raft.term, one.raft.vote = 2, 1
    invariant.changed(one)
    invariant.sent(one, RequestVote(1, 2, 2, 1, 1, False))
    one.raft.term, one.raft.vote = 3, 0
    invariant.changed(one)
    one.raft.vote = 2
    invariant.changed(one)
    one.raft.vote = 3
    with expect_violation("I2"):
        invariant.changed(one)
    one.raft.term = 2
    with expect_violation("I2"):
        invariant.changed(one)


def test_i2_promised_vote_must_survive_a_crash(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(MonotonicTermAndVote, world)
    invariant.sent(one, VoteReply(1, 3, 4, True))
    one.start.hard_state = HardState(4, 3, 1)
    invariant.started(one)
    one.start.hard_state = HardState(4, 2, 1)
    with expect_violation("I2"):
        invariant.started(one)
    one.start.hard_state = HardState(3, 3, 1)
    with expect_violation("I2"):
        invariant.started(one)


def test_i3_one_vote_per_term(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(OneVotePerTerm, world)
    invariant.sent(one, VoteReply(1, 2, 4, True))
    invariant.sent(one, VoteReply(1, 2, 4, True))
    invariant.sent(one, VoteReply(1, 3, 4, False))
    invariant.sent(one, VoteReply(1, 3, 5, True))
    with expect_violation("I3"):
        invariant.sent(one, RequestVote(1, 2, 4, 1, 1, False))


def test_i4_leaders_only_append(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(LeadersOnlyAppend, world)
    one.raft.lead(2)
    for index in range(2, 6):
        one.raft.append(entry(index, 2))
        invariant.changed(one)
    one.raft.follow(3)
    one.raft.append(entry(3, 3))
    invariant.changed(one)
    one.raft.lead(4)
    one.raft.append(entry(4, 4))
    invariant.changed(one)
    one.raft.append(entry(4, 4, b"other"), entry(5, 4))
    with expect_violation("I4"):
        invariant.changed(one)
    del one.raft.log._entries[-2:]
    one.raft.log.last_index -= 2
    with expect_violation("I4"):
        invariant.changed(one)


def test_i5_leader_commits_only_entries_of_its_term(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(CommitInOwnTerm, world)
    one.raft.append(entry(2, 2), entry(3, 2))
    one.raft.lead(3)
    one.raft.append(entry(4, 3))
    invariant.changed(one)
    one.raft.append(commit=4)
    invariant.changed(one)
    two = StubProcess(world, 2)
    two.raft.append(entry(2, 2), entry(3, 2), entry(4, 3))
    two.raft.lead(3)
    invariant.changed(two)
    two.raft.append(commit=3)
    with expect_violation("I5"):
        invariant.changed(two)


def test_i6_logs_match(world: StubWorld) -> None:
    one, two, three = (StubProcess(world, number) for number in (1, 2, 3))
    invariant = make(LogsMatch, world)
    one.raft.append(entry(2, 2, b"a"), entry(3, 3, b"b"))
    two.raft.append(entry(2, 2, b"a"), entry(3, 2, b"x"))
    for p in (one, two):
        invariant.changed(p)
    two.raft.append(entry(3, 3, b"b"), entry(4, 3, b"c"))
    invariant.changed(two)
    three.raft.append(entry(2, 2, b"a"), entry(3, 3, b"other"))
    with expect_violation("I6"):
        invariant.changed(three)


def test_i6_preceding_term_must_match(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(LogsMatch, world)
    one.raft.append(entry(2, 2), entry(3, 3))
    invariant.changed(one)
    two.raft.append(entry(2, 1), entry(3, 3))
    with expect_violation("I6"):
        invariant.started(two)


def test_i7_leaders_are_complete(world: StubWorld) -> None:
    one, two, three = (StubProcess(world, number) for number in (1, 2, 3))
    invariant, recorder = make(LeadersAreComplete, world), make(CommittedEntriesImmutable, world)
    one.raft.lead(2)
    one.raft.append(entry(2, 2), entry(3, 2), commit=3)
    recorder.changed(one)
    two.raft.append(entry(2, 2), entry(3, 2), entry(4, 3))
    two.raft.lead(3)
    invariant.changed(two)
    three.raft.append(entry(2, 2))
    three.raft.lead(2)
    invariant.changed(three)  # A leader of the same term is not required to have the entry.
    three.raft.lead(4)
    with expect_violation("I7"):
        invariant.changed(three)


def test_i8_committed_entries_never_change(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(CommittedEntriesImmutable, world)
    one.raft.append(entry(2, 2, b"a"), entry(3, 2, b"b"), commit=3)
    two.raft.append(entry(2, 2, b"a"), entry(3, 3, b"x"), commit=2)
    invariant.started(one)
    invariant.changed(two)
    two.raft.append(entry(3, 2, b"b"), commit=3)
    invariant.changed(two)
    two.raft.log._entries[0] = entry(2, 2, b"rotten")
    with expect_violation("I8"):
        for _ in range(3):  # Older entries are rechecked one per call.
            invariant.changed(two)


def test_i8_newly_committed_entry_is_checked_immediately(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(CommittedEntriesImmutable, world)
    one.raft.append(entry(2, 2), commit=2)
    invariant.changed(one)
    two.raft.append(entry(2, 3), commit=2)
    with expect_violation("I8"):
        invariant.changed(two)


def test_i8_applied_entries_are_treated_as_committed(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(CommittedEntriesImmutable, world)
    invariant.applied(one, [entry(2, 2), entry(3, 2)], [])
    invariant.applied(two, [entry(2, 2)], [])
    with expect_violation("I8"):
        invariant.applied(two, [entry(3, 3)], [])


def test_i9_one_change_at_a_time(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(OneChangeAtATime, world)
    invariant.started(one)
    one.raft.lead(2)
    one.raft.append(entry(2, 2), commit=2)
    invariant.changed(one)
    one.raft.append(entry(3, 2, kind=CHANGE))
    invariant.changed(one)
    one.raft.append(commit=3)
    one.raft.log.applied = 3
    one.raft.append(entry(4, 2, kind=CHANGE))
    invariant.changed(one)
    one.raft.append(entry(5, 2, kind=CHANGE))
    with expect_violation("I9"):
        invariant.changed(one)


def test_i9_no_change_before_the_terms_first_commit(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(OneChangeAtATime, world)
    one.raft.append(entry(2, 2, kind=CHANGE))
    invariant.started(one)
    one.raft.lead(3)
    one.raft.append(entry(3, 3))
    invariant.changed(one)  # Inherited, not accepted.
    two = StubProcess(world, 2)
    invariant.started(two)
    two.raft.lead(3)
    two.raft.append(entry(2, 3), entry(3, 3, kind=CHANGE))
    with expect_violation("I9"):
        invariant.changed(two)


def test_i9_no_campaign_with_a_committed_change_unapplied(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(OneChangeAtATime, world)
    one.raft.append(entry(2, 2, kind=CHANGE))
    invariant.started(one)
    one.raft.role = Role.CANDIDATE
    invariant.changed(one)
    one.raft.append(commit=2)
    with expect_violation("I9"):
        invariant.changed(one)


def test_i10_majorities() -> None:
    three, four = ConfState((1, 2, 3)), ConfState((1, 2, 3, 4))
    assert quorums_intersect(three, three)
    assert quorums_intersect(three, four)
    assert quorums_intersect(ConfState((1,)), ConfState((1, 2)))
    assert not quorums_intersect(three, ConfState((1, 2, 3, 4, 5)))
    assert not quorums_intersect(ConfState((1, 2)), ConfState((3, 4)))


def test_i10_elections_are_counted_among_voters(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(QuorumsIntersect, world)
    one.raft.lead(2)
    invariant.sent(two, VoteReply(2, 1, 2, True))
    invariant.changed(one)
    two.raft.conf = ConfState((1, 2, 3), (4,))
    two.raft.lead(3)
    invariant.sent(one, VoteReply(4, 2, 3, True))
    with expect_violation("I10"):
        invariant.changed(two)


def test_i10_successive_leaders_have_intersecting_quorums(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant = make(QuorumsIntersect, world)
    for p, voter in ((one, 2), (two, 3)):
        p.raft.lead(p.member_id + 1)
        invariant.sent(p, VoteReply(voter, p.member_id, p.raft.term, True))
    invariant.changed(one)
    two.raft.conf = ConfState((2, 3))
    two.raft.term = 3
    one.raft.conf = ConfState((1, 2, 3, 4, 5))
    invariant.changed(one)
    with expect_violation("I10"):
        invariant.changed(two)


def test_i10_vote_rejection_requires_a_reason(world: StubWorld) -> None:
    one, four = StubProcess(world, 1), StubProcess(world, 4)
    invariant = make(QuorumsIntersect, world)
    four.raft.conf = ConfState((1, 2, 3), (4,))
    four.raft.term = 2
    four.raft.vote = 3
    invariant.sent(one, RequestVote(1, 4, 2, 1, 1, False))
    invariant.sent(four, VoteReply(4, 1, 2, False))
    four.raft.vote = 0
    with expect_violation("I10"):
        invariant.sent(four, VoteReply(4, 1, 2, False))
    # This may be the reply to the older request, sent in the newer term.
    invariant.sent(one, RequestVote(1, 4, 3, 1, 1, False))
    four.raft.term = 3
    invariant.sent(four, VoteReply(4, 1, 3, False))


def test_i10_vote_request_requires_a_reply(world: StubWorld) -> None:
    four = StubProcess(world, 4)
    four.raft.conf = ConfState((1, 2, 3), (4,))
    invariant = make(QuorumsIntersect, world)

    def receive_without_reply(*others: Message) -> None:
        for message in (RequestVote(1, 4, 2, 1, 1, False), *others):
            invariant.received(four, message)
        for _ in range(3):
            invariant.stepped(four)
            world.now_ns += 6_000_000

    receive_without_reply()  # It has a leader and does not change its term.
    four.raft.term = 2
    receive_without_reply(Heartbeat(3, 4, 2, 1, 0))
    receive_without_reply(HeartbeatReply(3, 4, 2, 0, 0))
    four.core.persisting = object()
    receive_without_reply()
    four.core.persisting = None
    invariant.sent(four, VoteReply(4, 1, 2, True))
    invariant.stepped(four)
    with expect_violation("I10"):
        receive_without_reply()


@pytest.mark.parametrize(
    ("term_in_between", "answered", "is_valid"),
    [(1, (3,), True), (1, (), False), (1, (1,), False), (2, (3,), False), (2, (1, 3), True)],
)
def test_i10_with_two_candidates(
    world: StubWorld, term_in_between: int, answered: tuple[int, ...], is_valid: bool
) -> None:
    """A member that still had a leader ignores the first request, and stays in its term."""
    four = StubProcess(world, 4)
    invariant = make(QuorumsIntersect, world)
    four.raft.term = 1
    invariant.received(four, RequestVote(1, 4, 2, 1, 1, False))
    four.raft.term = term_in_between
    invariant.received(four, RequestVote(3, 4, 2, 1, 1, False))
    four.raft.term = 2
    for candidate in answered:
        invariant.sent(four, VoteReply(4, candidate, 2, True))
    with nullcontext() if is_valid else expect_violation("I10"):
        for _ in range(4):
            invariant.stepped(four)
            world.now_ns += 6_000_000


def test_i11_commit_needs_a_quorum(world: StubWorld) -> None:
    one = StubProcess(world, 1)
    invariant = make(CommitNeedsAQuorum, world)
    one.raft.lead(2)
    one.raft.append(entry(2, 2), entry(3, 2))
    invariant.changed(one)
    invariant.sent(one, AppendReply(2, 1, 2, 2, False, 0, 0))
    one.raft.append(commit=2)
    invariant.changed(one)
    invariant.sent(one, AppendReply(3, 1, 1, 3, False, 0, 0))  # from a different term
    one.raft.append(commit=3)
    with expect_violation("I11"):
        invariant.changed(one)


def test_i11_stale_acknowledgment_must_not_advance_match(world: StubWorld) -> None:
    one = StubProcess(world, 1)
    invariant = make(CommitNeedsAQuorum, world)
    one.raft.lead(3)
    late = AppendReply(2, 1, 2, 2, False, 0, 0)
    progress = one.raft._state.progress[2] = Progress(match=0, next_index=3, recent_active=True)
    for term in (2, 3):
        invariant.sent(one, AppendReply(2, 1, term, 2, False, 0, 0))
        invariant.received(one, late)
        invariant.stepped(one)
        progress.match = 2
        if term == 2:
            with expect_violation("I11"):
                invariant.stepped(one)
    invariant.stepped(one)


def test_i11_removed_leader_does_not_count_itself(world: StubWorld) -> None:
    one = StubProcess(world, 1)
    invariant = make(CommitNeedsAQuorum, world)
    one.raft.conf = ConfState((2, 3))
    one.raft.lead(2)
    one.raft.append(entry(2, 2))
    invariant.changed(one)
    invariant.sent(one, AppendReply(2, 1, 2, 2, False, 0, 0))
    one.raft.append(commit=2)
    with expect_violation("I11"):
        invariant.changed(one)


def _led_by(world: StubWorld, leader: StubProcess, term: int) -> None:
    for p in world.processes.values():
        p.raft.follow(term, leader.member_id)
    leader.raft.lead(term)


def test_i12_leader_is_stable(world: StubWorld) -> None:
    one, two, _ = (StubProcess(world, number) for number in (1, 2, 3))
    invariant = make(StableLeader, world)
    invariant.phase_ended("safety")
    _led_by(world, one, 2)
    invariant.changed(one)
    _led_by(world, two, 3)  # Soon after the faults have stopped.
    world.now_ns = 7_000_000_000
    invariant.changed(two)
    invariant.sent(two, TimeoutNow(2, 1, 2))  # A leadership transfer justifies an election.
    _led_by(world, one, 4)
    invariant.changed(one)
    world.now_ns = 14_000_000_000
    invariant.changed(one)
    _led_by(world, two, 5)
    with expect_violation("I12"):
        invariant.changed(two)


def test_i12_leader_exists_after_the_liveness_phase(world: StubWorld) -> None:
    one, _, _ = (StubProcess(world, number) for number in (1, 2, 3))
    invariant = make(StableLeader, world)
    for lead in (True, False):
        invariant.phase_ended("safety")
        if lead:
            _led_by(world, one, 2)
            invariant.phase_ended("liveness")
        else:
            one.raft.follow(3)
            with expect_violation("I12"):
                invariant.phase_ended("liveness")


def test_i13_indexes_in_order(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(IndexesInOrder, world)
    one.raft.append(entry(2, 2), commit=2)
    invariant.changed(one)
    one.snapshots.append(SimpleNamespace(index=9))  # received, never installed
    one.raft.append(entry(3, 2))
    invariant.changed(one)
    one.wal._writer._segments[0].first_index = 3
    one.raft.append(entry(4, 2))
    with expect_violation("I13"):
        invariant.changed(one)


def test_i13_commit_is_between_applied_and_last(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(IndexesInOrder, world)
    invariant.changed(one)
    one.raft.log.commit = 0
    with expect_violation("I13"):
        invariant.changed(one)
    one.raft.log.commit = 9
    with expect_violation("I13"):
        invariant.changed(one)


def test_i14_indexes_are_monotonic(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant, recorder = make(MonotonicIndexes, world), make(CommittedEntriesImmutable, world)
    one.raft.append(entry(2, 2), entry(3, 2), commit=3)
    recorder.changed(one)
    invariant.started(one)
    one.raft.log.commit = 2
    with expect_violation("I14"):
        invariant.changed(one)
    one.raft.log.commit = 1
    invariant.started(one)  # The commit index is written lazily.
    one.machine = SimpleNamespace(applied_index=2, applied_term=2)  # type: ignore[assignment]
    with expect_violation("I14"):
        invariant.started(one)
    one.raft.log.commit = 2
    invariant.started(one)
    one.machine = SimpleNamespace(applied_index=2, applied_term=1)  # type: ignore[assignment]
    with expect_violation("I14"):
        invariant.started(one)


def test_i15_snapshots_match_the_committed_log(world: StubWorld) -> None:
    one, two = StubProcess(world, 1), StubProcess(world, 2)
    invariant, recorder = make(SnapshotsMatchLog, world), make(CommittedEntriesImmutable, world)
    change = ConfChange(ConfChangeKind.REMOVE, 3)
    one.raft.append(entry(2, 2, kind=CHANGE), entry(3, 2), commit=3)
    recorder.changed(one)
    conf = ConfState((1, 2))
    one.machine = SimpleNamespace(conf_state=lambda: conf)  # type: ignore[assignment]
    result = ApplyResult(1, 1, conf_change=change, conf_valid=True)
    invariant.applied(one, [one.raft.log._entries[0]], [result])
    invariant.sent(one, InstallSnapshot(1, 2, 2, SnapshotMeta(3, 2, conf)))
    for meta in (SnapshotMeta(3, 1, conf), SnapshotMeta(3, 2, ConfState((1, 2, 3)))):
        with expect_violation("I15"):
            invariant.sent(one, InstallSnapshot(1, 2, 2, meta))
    invariant.changed(one)
    one.raft.log.commit = 2
    with expect_violation("I15"):
        invariant.installed(one, 3, 2)
    two.machine = SimpleNamespace(  # type: ignore[assignment]
        conf_state=lambda: ConfState((1, 2, 3)), applied_index=2, applied_term=2
    )
    with expect_violation("I15"):
        invariant.started(two)
    with expect_violation("I15"):
        invariant.applied(two, [one.raft.log._entries[0]], [result])


def _steps(invariant: Invariant, p: StubProcess) -> None:
    for _ in range(32):
        invariant.stepped(p)  # type: ignore[arg-type]


def test_i16_queues_are_bounded(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(QueuesAreBounded, world)
    one.raft.lead(2)
    progress = Progress(match=0, next_index=1, recent_active=True)
    one.raft._state.progress = {2: progress}
    one.core.proposals.queued = limits.MAX_QUEUED_WRITES
    _steps(invariant, one)
    progress.inflight_bytes = 2**40
    with expect_violation("I16"):
        _steps(invariant, one)
    progress.inflight_bytes = 0
    one.raft._state.uncommitted_bytes = 2**40
    with expect_violation("I16"):
        _steps(invariant, one)
    one.raft.follow(2)
    one.core.proposals.queued = limits.MAX_QUEUED_WRITES + 2
    with expect_violation("I16"):
        _steps(invariant, one)


def test_i49_removed_member_is_excluded(world: StubWorld) -> None:
    one, three = StubProcess(world), StubProcess(world, 3)
    invariant = make(FormerMembersExcluded, world)
    invariant.started(one)
    invariant.sent(one, VoteReply(1, 3, 2, True))
    one.raft.follow(2, 3)
    result = ApplyResult(1, 1, conf_change=ConfChange(ConfChangeKind.REMOVE, 3), conf_valid=True)
    invariant.applied(one, [entry(2, 2, kind=CHANGE)], [result])
    invariant.changed(one)  # It remains leader until the others learn of the removal.
    invariant.sent(one, AppendReply(1, 3, 2, 2, False, 0, 0))
    invariant.sent(one, VoteReply(1, 3, 3, False))
    with expect_violation("I49"):
        invariant.sent(one, VoteReply(1, 3, 3, True))
    with expect_violation("I49"):
        invariant.sent(one, AppendReply(1, 3, 3, 2, False, 0, 0))
    one.raft.term = 3
    with expect_violation("I49"):
        invariant.changed(one)
    # It has the removal in its log, but does not know that it is committed.
    three.raft.append(entry(2, 2, kind=CHANGE))
    invariant.changed(one)
    invariant.sent(one, VoteReply(1, 3, 3, True))
    invariant.applied(three, [entry(2, 2, kind=CHANGE)], [result])
    with expect_violation("I49"):
        invariant.changed(one)


def test_i56_leader_with_a_hung_disk_steps_down(world: StubWorld) -> None:
    one = StubProcess(world)
    invariant = make(LeadersCanWrite, world)
    one.config.heartbeat_ms = 100
    one.raft.append(entry(2, 2))
    one.raft.lead(2)

    def beat(times: int) -> None:
        for _ in range(times):
            world.now_ns += 100_000_000
            for peer in (2, 3):
                invariant.sent(one, Heartbeat(1, peer, 2, 0, 0))

    one.raft.log.commit = 2
    beat(500)  # All committed entries are on its disk.
    one.raft.log.stable = 1
    beat(150)
    one.raft.log.stable = 2
    beat(1)  # The disk was slow but not hung.
    one.raft.log.stable = 1
    world.now_ns += 10**12
    beat(300)  # The leader was paused, and then the others lost their majority.
    one.raft.append(entry(3, 2), commit=3)
    one.raft.log.stable = 1
    with expect_violation("I56"):
        beat(1)
