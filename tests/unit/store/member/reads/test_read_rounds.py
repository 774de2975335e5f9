"""Tests when ReadIndex rounds start."""

from __future__ import annotations

from itertools import count

import pytest

from kvstore.store.member.limits import ROUND_DELAY_TURNS, SLICE_S
from kvstore.store.member.reads.read_rounds import ReadRounds


class Rounds:
    def __init__(self):
        self.now = 1.0
        self.attempts, self.served = [], []
        self.rounds = ReadRounds(self.attempts.append, 5.0, count(1).__next__)

    def read(self, name):
        self.rounds.add(lambda _error: self.served.append(name), self.now)

    def turn(self, *, reply=False):
        self.rounds.count_turn(self.now)
        if reply:
            self.rounds.outcome(self.attempts[-1], 0)
        self.rounds.flush(self.now, has_leader=True)
        self.rounds.release(0)


def test_sequential_reads_are_not_delayed():
    member = Rounds()
    for number in range(1, 4):
        member.read(number)
        member.turn()
        assert len(member.attempts) == number
        member.turn(reply=True)
        assert not member.rounds.delay_turns
    assert member.served == [1, 2, 3]


@pytest.mark.parametrize(("turn_s", "turns"), [(0, ROUND_DELAY_TURNS), (0.6 * SLICE_S, 2)])
def test_the_clients_of_one_round_can_join_the_next(turn_s, turns):
    member = Rounds()
    member.read("first")
    member.turn()
    member.read("second")
    member.turn(reply=True)
    assert member.served == ["first"]
    member.read("first again")
    for _ in range(turns):
        assert len(member.attempts) == 1
        member.now += turn_s
        member.turn()
    assert len(member.attempts) == 2
    member.turn(reply=True)
    assert member.served == ["first", "second", "first again"]
