"""Tests for which followers receive writes and read rounds immediately, and which after a delay."""

from __future__ import annotations

import pytest

from kvstore.store.member.limits import (
    DEFERRED_SEND_BYTES,
    DEFERRED_SEND_DELAY_S,
    FOLLOWER_ACTIVE_S,
    NOTICE_DELAY_S,
    PROMPT_NOTICES_S,
)
from kvstore.store.member.replication.deferred_sender import DeferredSender
from raft.messages import Append, AppendReply, CommitNotice, ForwardRead, Heartbeat, HeartbeatReply
from raft.types import Entry
from tests.unit.store.member.manual_loop import HandLoop

LEADER, QUICK, SLOW, LEARNER = 1, 2, 3, 9
STEP_S = DEFERRED_SEND_DELAY_S / 10


class Leader:
    """A fake leader that sends like the member's loop. Its followers have each replied once, in ID
    order."""

    def __init__(self, voters=(LEADER, QUICK, SLOW)):
        self.loop, self.voters, self.term, self.last, self.round = HandLoop(), voters, 1, 0, 0
        self.sent = {peer: [] for peer in (*voters[1:], LEARNER)}
        self.forwarded = dict.fromkeys(self.sent, 0)
        self.sender = DeferredSender(
            self.loop, lambda to, sent: self.sent[to].extend(sent), self.forwarded.get
        )
        self.receive(HeartbeatReply(QUICK, LEADER, self.term, 0, 0))
        self.write()
        for peer in self.sent:
            self.acknowledge(peer)
            self.sent[peer].clear()

    def send(self, message):
        self.sender.send(message.to, [message])

    def receive(self, message):
        self.sender.received([message], self.term, self.voters)

    def write(self, count=1, data=b"x"):
        before, self.last = self.last, self.last + count
        entries = [Entry(index + 1, self.term, 0, data) for index in range(before, self.last)]
        for peer in self.sent:
            self.send(Append(LEADER, peer, self.term, before, self.term, before, entries))
        self.loop.run(STEP_S)

    def forward(self, peer):
        self.forwarded[peer] = self.last + 1
        self.write()

    def acknowledge(self, peer):
        self.receive(AppendReply(peer, LEADER, self.term, self.last, False, 0, 0))

    def read(self):
        self.round += 1
        for peer in self.voters[1:]:
            self.send(Heartbeat(LEADER, peer, self.term, 0, self.round))
        self.loop.run(STEP_S)

    def confirm(self, peer):
        self.receive(HeartbeatReply(peer, LEADER, self.term, self.round, 0))

    def commit(self, peer):
        self.send(CommitNotice(LEADER, peer, self.term, self.last))

    def notices(self, peer):
        return [each.commit for each in self.sent[peer] if type(each) is CommitNotice]

    def appends(self, peer):
        return [[entry.index for entry in each.entries] for each in self.sent[peer]]

    def rounds(self, peer):
        return [each.read_id for each in self.sent[peer]]


def test_follower_outside_the_quorum_gets_merged_appends() -> None:
    leader = Leader()
    for _ in range(3):
        leader.write()
        leader.acknowledge(QUICK)
    assert leader.appends(QUICK) == leader.appends(LEARNER) == [[2], [3], [4]]
    assert not leader.sent[SLOW]
    leader.loop.run(DEFERRED_SEND_DELAY_S)
    entries = [Entry(index, 1, 0, b"x") for index in (2, 3, 4)]
    assert leader.sent[SLOW] == [Append(LEADER, SLOW, 1, 1, 1, 3, entries)]


@pytest.mark.parametrize(("voters", "immediate"), [(2, 1), (3, 1), (4, 2), (5, 2), (7, 3)])
def test_majority_gets_each_write_immediately(voters: int, immediate: int) -> None:
    leader = Leader(tuple(range(1, voters + 1)))
    leader.write()
    assert [peer for peer in leader.voters[1:] if leader.sent[peer]] == [*range(2, 2 + immediate)]


def test_isolated_write_or_read_goes_to_all_followers() -> None:
    leader = Leader()
    for work in (leader.write, leader.write, leader.read, leader.read):
        leader.loop.run(2 * DEFERRED_SEND_DELAY_S)
        work()
        assert len(leader.sent[SLOW]) == len(leader.sent[QUICK])


def test_stalled_follower_causes_one_delay_and_is_then_deferred() -> None:
    leader = Leader()
    leader.write()
    leader.loop.run(DEFERRED_SEND_DELAY_S)
    assert leader.appends(SLOW) == [[2]]
    leader.acknowledge(SLOW)
    leader.write()
    leader.write()
    assert leader.appends(SLOW) == [[2], [3], [4]]
    assert leader.appends(QUICK) == [[2], [3]]


def test_redundant_acknowledgment_does_not_change_the_preferred_followers() -> None:
    leader = Leader()
    leader.write()
    leader.acknowledge(QUICK)
    leader.acknowledge(SLOW)
    leader.write()
    assert (leader.appends(QUICK), leader.appends(SLOW)) == ([[2], [3]], [])


def test_deferred_follower_gets_the_last_read_round_and_can_become_preferred() -> None:
    leader = Leader()
    for _ in range(3):
        leader.read()
        leader.confirm(QUICK)
    leader.read()
    assert (leader.rounds(QUICK), leader.rounds(SLOW)) == ([1, 2, 3, 4], [1])
    leader.loop.run(DEFERRED_SEND_DELAY_S)
    leader.confirm(SLOW)
    leader.read()
    assert leader.rounds(SLOW) == [1, 4, 5]


def test_heartbeats_without_a_read_are_never_deferred() -> None:
    leader = Leader()
    for _ in range(2):
        leader.send(Heartbeat(LEADER, SLOW, 1, 0, 0))
    assert leader.rounds(SLOW) == [0, 0]


def test_follower_with_a_client_is_never_deferred() -> None:
    leader = Leader()
    leader.write()
    leader.receive(ForwardRead(SLOW, LEADER, 1, [7]))
    assert leader.appends(SLOW) == [[2]]
    leader.write()
    assert leader.appends(SLOW) == [[2], [3]]


@pytest.mark.parametrize("voters", [2, 3, 4, 5, 7])
def test_forwarded_write_reaches_a_majority_at_once_and_the_rest_after_a_delay(voters: int) -> None:
    for origin in (*range(2, voters + 1), LEARNER):
        leader = Leader(tuple(range(1, voters + 1)))
        leader.forward(origin)
        assert leader.sent[origin]
        quorum = leader.voters[1 : voters // 2 + 1]
        assert {peer for peer in leader.voters[1:] if leader.sent[peer]} == {*quorum, origin} - {
            LEARNER
        }
        leader.loop.run(DEFERRED_SEND_DELAY_S)
        assert all(leader.appends(peer) == [[2]] for peer in leader.sent)


def test_follower_is_deferred_again_once_its_clients_are_served() -> None:
    leader = Leader()
    leader.forward(SLOW)
    leader.send(CommitNotice(LEADER, SLOW, 1, leader.last))
    leader.sent[SLOW].clear()
    leader.write()
    assert not leader.sent[SLOW]

    leader.receive(ForwardRead(SLOW, LEADER, 1, [7]))
    leader.loop.run(FOLLOWER_ACTIVE_S + STEP_S)
    leader.write()
    leader.write()
    assert leader.appends(SLOW) == [[3], [4]]


def test_append_never_overtakes_deferred_appends() -> None:
    leader = Leader()
    leader.write()
    leader.write(2)
    leader.write()
    leader.last = 1  # The leader rewinds, as it does after a rejection.
    leader.write()
    assert leader.appends(SLOW) == [[2, 3, 4, 5], [2]]


def test_deferred_appends_are_limited_by_size() -> None:
    leader = Leader()
    for _ in range(3):
        leader.write(data=bytes(DEFERRED_SEND_BYTES // 2))
    assert leader.appends(SLOW) == [[2, 3], [4]]


def test_batches_are_merged_too_but_a_large_one_is_not_deferred() -> None:
    leader = Leader()
    leader.write(2)
    leader.write(2)
    assert not leader.sent[SLOW]
    leader.write(2, data=bytes(DEFERRED_SEND_BYTES))
    assert leader.appends(SLOW) == [[2, 3, 4, 5], [6, 7]]


def test_only_the_last_write_of_a_burst_gets_a_commit_notice() -> None:
    leader = Leader()
    for _ in range(100):
        leader.write()
        leader.commit(QUICK)
    assert leader.notices(QUICK) == []
    leader.loop.run(NOTICE_DELAY_S + STEP_S)
    assert leader.notices(QUICK) == [leader.last]


@pytest.mark.parametrize("reason", ["isolated write", "reader", "writer", "learner"])
def test_commit_notice_is_sent_at_once(reason: str) -> None:
    leader, peer = Leader(), LEARNER if reason == "learner" else QUICK
    if reason == "isolated write":
        leader.loop.run(2 * DEFERRED_SEND_DELAY_S)
    elif reason == "reader":
        leader.receive(ForwardRead(peer, LEADER, 1, [7]))
    elif reason == "writer":
        leader.forwarded[peer] = leader.last + 1
    leader.write()
    leader.commit(peer)
    assert leader.notices(peer) == [leader.last]


def test_forwarded_read_releases_a_commit_notice() -> None:
    leader = Leader()
    leader.write()
    leader.commit(QUICK)
    leader.receive(ForwardRead(QUICK, LEADER, 1, [7]))
    assert leader.notices(QUICK) == [leader.last]


def test_writer_that_waits_for_a_followers_event_is_rarely_delayed() -> None:
    leader, delays = Leader(), 0
    rounds = round(5 * PROMPT_NOTICES_S / STEP_S)
    for _ in range(rounds):
        leader.write()
        leader.commit(QUICK)
        if leader.last not in leader.notices(QUICK):
            delays += 1
            leader.loop.run(NOTICE_DELAY_S)
    assert len(leader.notices(QUICK)) == rounds
    assert 4 <= delays <= 6


def test_single_pauses_of_a_writer_do_not_end_the_deferral_of_notices() -> None:
    leader = Leader()
    for _ in range(3):
        leader.write()
        leader.commit(QUICK)
        assert leader.last not in leader.notices(QUICK)
        leader.loop.run(NOTICE_DELAY_S)
        assert leader.last in leader.notices(QUICK)
        leader.write()
        leader.commit(QUICK)
        assert leader.last not in leader.notices(QUICK)


def test_new_term_or_voter_set_resets_the_preferred_followers() -> None:
    leader = Leader()
    leader.write()
    leader.term = 2
    leader.write()
    assert [(each.term, len(each.entries)) for each in leader.sent[SLOW]] == [(1, 1), (2, 1)]
    leader = Leader()
    leader.voters = (LEADER, SLOW)
    leader.acknowledge(SLOW)
    leader.write()
    assert leader.appends(SLOW) == [[2]]
