"""Tests for the replication tree of learners."""

from __future__ import annotations

from collections import Counter

from kvstore.store.member.limits import LEARNER_FAN_OUT
from kvstore.store.member.replication.learner_relay import source_of


def test_relay_tree_has_limited_fanout_and_is_rooted_at_the_leader() -> None:
    learners = [1000 + 7 * number for number in range(500)]
    sources = {learner: source_of(learner, learners) for learner in learners}
    assert max(Counter(sources.values()).values()) == LEARNER_FAN_OUT
    for learner in learners:
        steps = 0
        while learner:
            learner = sources[learner]
            steps += 1
        assert steps <= 3


def test_voter_replicates_directly_from_the_leader() -> None:
    assert source_of(1, [2, 3]) == source_of(1, []) == 0
