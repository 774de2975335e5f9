"""Tests of the RaftNode interface that the golden traces do not cover."""

from __future__ import annotations

from typing import Any

import pytest

from raft.errors import ConfChangeInvalid, InvariantBroken, ProposalDropped
from raft.limits import COMMITTED_ENTRIES_PER_READY_MAX, READS_WAITING_MAX
from raft.messages import (
    Append,
    AppendReply,
    ForwardProposal,
    Heartbeat,
    TimeoutNow,
)
from raft.node import Config, RaftNode
from raft.types import ConfChange, ConfChangeKind, ConfState, Entry, HardState, Role
from tests.support import raft_trace


def node(
    node_id: int = 1,
    voters: tuple[int, ...] = (1, 2, 3),
    *,
    entries: list[Entry] | None = None,
    hard_state: HardState | None = None,
    applied: int = 0,
) -> RaftNode:
    return RaftNode(
        Config(node_id, random=lambda n: 0),
        hard_state=hard_state or HardState(0, 0, 0),
        conf=ConfState(voters),
        snapshot=(0, 0),
        entries=entries or [],
        applied=applied,
    )


def run(member: RaftNode) -> list[Entry]:
    """Processes Readys until the node is idle, and returns the applied entries."""
    applied: list[Entry] = []
    while member.has_ready():
        ready = member.ready()
        if ready.persist is not None:
            member.persisted(ready.persist)
        if ready.committed:
            applied += ready.committed
            member.applied_to(ready.committed[-1].index)
    return applied


def single() -> RaftNode:
    member = node(voters=(1,))
    member.campaign()
    run(member)
    assert member.role is Role.LEADER
    return member


def test_new_node_has_no_ready() -> None:
    member = node()
    assert not member.has_ready()
    assert member.ready() == ([], None, [], [], [], 0, Role.FOLLOWER, 0, [])


def test_has_ready_is_false_after_ready_is_taken() -> None:
    member = single()
    member.propose([b"a"])
    assert member.has_ready()
    ready = member.ready()
    assert ready.persist is not None
    assert not member.has_ready(), "the Persist is outstanding, nothing else is due"
    member.persisted(ready.persist)
    assert member.has_ready()


def test_only_the_outstanding_persist_can_be_reported() -> None:
    member = single()
    member.propose([b"a"])
    persist = member.ready().persist
    assert persist is not None
    with pytest.raises(AssertionError, match="not the outstanding one"):
        member.persisted(persist._replace(must_sync=False))
    member.persisted(persist)
    with pytest.raises(AssertionError, match="not the outstanding one"):
        member.persisted(persist)


def test_leader_change_alone_produces_ready() -> None:
    member = node(hard_state=HardState(3, 0, 0))
    member.step(Heartbeat(2, 1, 3, 0, 0))
    assert member.ready().leader_id == 2
    assert not member.has_ready()
    for _ in range(10):
        member.tick()
    assert member.has_ready()
    assert member.ready().leader_id == 0


def test_misaddressed_and_non_member_messages_are_ignored() -> None:
    member = node()
    member.step(Append(2, 3, 1, 0, 0, 0, [Entry(1, 1, 0, b"")]))
    member.step(Heartbeat(1, 1, 9, 0, 0))
    member.step(AppendReply(9, 1, 9, 1, False, 0, 0))
    member.step(TimeoutNow(2, 1, 0))
    assert not member.has_ready()
    assert member.term == 0


def test_committed_entries_per_ready_are_limited() -> None:
    member = single()
    member.propose([b""] * (COMMITTED_ENTRIES_PER_READY_MAX + 5))
    persist = member.ready().persist
    assert persist is not None
    member.persisted(persist)
    assert len(member.ready().committed) == COMMITTED_ENTRIES_PER_READY_MAX
    assert member.has_ready()
    assert len(member.ready().committed) == 5


def test_pending_reads_are_limited() -> None:
    member = node()
    member.step(Heartbeat(2, 1, 1, 0, 0))
    for context in range(READS_WAITING_MAX + 3):
        member.read_index(context)
    reads = member.ready().reads
    assert [read.context for read in reads] == list(range(READS_WAITING_MAX, READS_WAITING_MAX + 3))
    assert all(read.index is None for read in reads)


def test_empty_proposal_changes_nothing() -> None:
    member = single()
    last = member.last_index
    member.propose([])
    assert member.last_index == last
    assert not member.has_ready()


def test_forward_from_before_a_restart_is_appended_once() -> None:
    leader = single()
    run(leader)
    leader.propose_conf_change(ConfChange(ConfChangeKind.ADD_LEARNER, 2))
    for entry in run(leader):
        leader.apply_conf_change(ConfChange.decode(entry.data))
    before = ForwardProposal(2, 1, leader.term, epoch=7, serial=1, datas=[b"old"])
    after = ForwardProposal(2, 1, leader.term, epoch=8, serial=1, datas=[b"new"])
    for message in (before, after, before, after):
        leader.step(message)
    assert [entry.data for entry in run(leader)] == [b"old", b"new"]


def test_non_member_rejects_proposals() -> None:
    member = node(9)
    member.step(Heartbeat(2, 9, 1, 0, 0))
    with pytest.raises(ProposalDropped):
        member.propose([b"a"])


def test_entries_have_int_kind_and_share_payload() -> None:
    member = single()
    payload = b"payload"
    member.propose([payload])
    entry = run(member)[-1]
    assert type(entry) is Entry
    assert type(entry.kind) is int
    assert entry.data is payload


def test_term_of_last_compacted_entry_is_available() -> None:
    member = single()
    member.propose([b"a", b"b", b"c"])
    run(member)
    member.compact_log(3)
    assert member.first_index == 4
    assert member.term_at(3) == 1
    assert member.term_at(2) is None
    assert member.last_index == 4


def test_hard_state_older_than_log_is_rejected() -> None:
    with pytest.raises(InvariantBroken, match="older than the log"):
        node(entries=[Entry(1, 5, 0, b"")], hard_state=HardState(4, 0, 0))


def test_invalid_configuration_is_rejected() -> None:
    with pytest.raises(ConfChangeInvalid):
        node(voters=(1, 1))


@pytest.mark.parametrize(
    "settings",
    [
        {"node_id": 0},
        {"node_id": 1, "heartbeat_ticks": 0},
        {"node_id": 1, "election_ticks": 1},
        {"node_id": 1, "max_append_bytes": 0},
        {"node_id": 1, "max_inflight_appends": 0},
        {"node_id": 1, "max_inflight_bytes": 0},
        {"node_id": 1, "max_uncommitted_bytes": 0},
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r".+"):
        Config(**settings, random=lambda n: 0)


def test_only_leader_reports_progress() -> None:
    assert node().progress() == {}
    progress = single().progress()
    assert progress[1].match == 1
    assert progress[1].state == "REPLICATE"


def test_trace_lines_are_single_lines() -> None:
    member = single()
    member.propose([b"line\nbreak", bytes(range(200))])
    lines = list(raft_trace.ready_lines(member.ready()))
    assert len(lines) == 1
    assert all("\n" not in line for line in [*lines, raft_trace.node_text(member)])


def messages_per_tick(member: RaftNode, ticks: int) -> list[int]:
    """Ticks the node, taking the messages of each tick before any Ready."""
    counts = []
    for _ in range(ticks):
        member.tick()
        counts.append(len(member.take_messages()))
        run(member)
    return counts


def test_take_messages_does_not_stop_heartbeats_or_the_quorum_check() -> None:
    member = single()
    member.propose_conf_change(ConfChange(ConfChangeKind.ADD_VOTER, 2))
    for entry in run(member):
        member.apply_conf_change(ConfChange.decode(entry.data))
    run(member)
    assert messages_per_tick(member, 3) == [1, 1, 1]
    messages_per_tick(member, 30)
    assert member.role is not Role.LEADER


def test_take_messages_does_not_stop_elections() -> None:
    assert messages_per_tick(node(), 50).count(2) >= 4
