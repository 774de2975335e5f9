"""Tests for when commit notices are sent immediately, and when they are delayed."""

from __future__ import annotations

import asyncio
from typing import cast

from kvstore.store.member.limits import FOLLOWER_ACTIVE_S, NOTICE_DELAY_S
from kvstore.store.member.replication.commit_notices import CommitNotifier
from raft.messages import Append, CommitNotice, ForwardRead, Message
from tests.unit.store.member.manual_loop import HandLoop

LEADER, FOLLOWER, OTHER = 1, 2, 3


class _Harness:
    def __init__(self) -> None:
        self.loop = HandLoop()
        self.notified: list[tuple[int, int]] = []
        self.forwarded = {FOLLOWER: 0, OTHER: 0}
        loop = cast("asyncio.AbstractEventLoop", self.loop)
        self.notices = CommitNotifier(loop, self._send, self.forwarded.__getitem__)

    def _send(self, peer_id: int, messages: list[Message]) -> None:
        for message in messages:
            assert isinstance(message, CommitNotice)
            self.notified.append((peer_id, message.commit))

    def write(self, index: int, *peers: int) -> None:
        """Simulates a write that is appended, acknowledged and committed within a millisecond."""
        for peer in peers or (FOLLOWER,):
            self.notices.on_send(peer, [Append(LEADER, peer, 1, index - 1, 1, index - 1, [])])
        self.loop.run(0.001)
        for peer in peers or (FOLLOWER,):
            self.notices.add(CommitNotice(LEADER, peer, 1, index))
        self.loop.run(0.0001)


def test_isolated_write_is_notified_immediately() -> None:
    harness = _Harness()
    for index in range(1, 4):
        harness.write(index)
        assert harness.notified[-1] == (FOLLOWER, index)
        harness.loop.run(2 * NOTICE_DELAY_S)
    assert len(harness.notified) == 3


def test_only_the_last_write_of_a_burst_gets_a_notice() -> None:
    harness = _Harness()
    for index in range(1, 101):
        harness.write(index, FOLLOWER, OTHER)
    assert len(harness.notified) <= 4
    harness.loop.run(2 * NOTICE_DELAY_S)
    assert harness.notified[-2:] == [(FOLLOWER, 100), (OTHER, 100)]
    count_before = len(harness.notified)
    harness.loop.run(1)
    assert len(harness.notified) == count_before


def test_follower_with_readers_is_notified_immediately() -> None:
    harness = _Harness()
    for index in range(1, 10):
        harness.write(index, FOLLOWER, OTHER)
    before = len(harness.notified)
    harness.notices.received([ForwardRead(FOLLOWER, LEADER, 1, [9])])
    assert harness.notified[before:] == [(FOLLOWER, 9)]
    for index in range(10, 20):
        harness.write(index, FOLLOWER, OTHER)
        assert harness.notified[-1] == (FOLLOWER, index)
    harness.loop.run(FOLLOWER_ACTIVE_S)
    before = len(harness.notified)
    for index in range(20, 40):
        harness.write(index)
    assert len(harness.notified) <= before + 2


def test_one_read_affects_only_the_next_few_notices() -> None:
    harness = _Harness()
    harness.notices.received([ForwardRead(FOLLOWER, LEADER, 1, [9])])
    for index in range(1, 500):
        harness.write(index)
    assert 10 < len(harness.notified) < 100


def test_follower_is_notified_immediately_until_its_own_write_is_committed() -> None:
    harness = _Harness()
    for index in range(1, 10):
        harness.write(index, FOLLOWER, OTHER)
    harness.notified.clear()
    harness.forwarded[FOLLOWER] = 11
    for index in range(10, 14):
        harness.write(index, FOLLOWER, OTHER)
    assert harness.notified == [(FOLLOWER, 10), (FOLLOWER, 11)]
