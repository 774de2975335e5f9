"""Tests for when commit notices are sent immediately, and when they are delayed."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from kvstore.store.node.commit_notices import Notices
from kvstore.store.node.limits import FOLLOWER_ASKS_S, NOTICE_PAUSE_S
from raft.messages import Append, CommitNotice, ForwardProposal, ForwardRead, Message
from tests.unit.store.node.hand_loop import HandLoop

LEADER, FOLLOWER, OTHER = 1, 2, 3


class _World:
    def __init__(self) -> None:
        self.loop = HandLoop()
        self.told: list[tuple[int, int]] = []
        self.notices = Notices(cast("asyncio.AbstractEventLoop", self.loop), self._send)

    def _send(self, peer_id: int, messages: list[Message]) -> None:
        for message in messages:
            assert isinstance(message, CommitNotice)
            self.told.append((peer_id, message.commit))

    def write(self, index: int, *peers: int) -> None:
        """Simulates a write that is appended, acknowledged and committed within a millisecond."""
        for peer in peers or (FOLLOWER,):
            self.notices.leaving(peer, [Append(LEADER, peer, 1, index - 1, 1, index - 1, [])])
        self.loop.run(0.001)
        for peer in peers or (FOLLOWER,):
            self.notices.add(CommitNotice(LEADER, peer, 1, index))
        self.loop.run(0.0001)


def test_isolated_write_is_notified_immediately() -> None:
    world = _World()
    for index in range(1, 4):
        world.write(index)
        assert world.told[-1] == (FOLLOWER, index)
        world.loop.run(2 * NOTICE_PAUSE_S)
    assert len(world.told) == 3


def test_client_responses_are_sent_before_notices() -> None:
    world = _World()
    world.notices.add(CommitNotice(LEADER, FOLLOWER, 1, 1))
    # Like the gRPC server, which schedules a flush in the turn that commits.
    world.loop.call_soon(lambda: world.told.append((0, 0)))
    world.loop.run(0.0001)
    assert world.told == [(0, 0), (FOLLOWER, 1)]


def test_only_the_last_write_of_a_burst_gets_a_notice() -> None:
    world = _World()
    for index in range(1, 101):
        world.write(index, FOLLOWER, OTHER)
    assert len(world.told) <= 4
    world.loop.run(2 * NOTICE_PAUSE_S)
    assert world.told[-2:] == [(FOLLOWER, 100), (OTHER, 100)]
    told = len(world.told)
    world.loop.run(1)
    assert len(world.told) == told


@pytest.mark.parametrize(
    "client_message",
    [ForwardProposal(FOLLOWER, LEADER, 1, 1, 1, [b"x"]), ForwardRead(FOLLOWER, LEADER, 1, 9)],
)
def test_follower_with_clients_is_notified_immediately(client_message: Message) -> None:
    world = _World()
    for index in range(1, 10):
        world.write(index, FOLLOWER, OTHER)
    before = len(world.told)
    world.notices.received([client_message])
    assert world.told[before:] == [(FOLLOWER, 9)]
    for index in range(10, 20):
        world.write(index, FOLLOWER, OTHER)
        assert world.told[-1] == (FOLLOWER, index)
    world.loop.run(FOLLOWER_ASKS_S)
    before = len(world.told)
    for index in range(20, 40):
        world.write(index)
    assert len(world.told) <= before + 2
