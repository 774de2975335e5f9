"""Tests for the staleness limit on a learner's authentication data, using a stub node and clock."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.store.node.reads.learner_staleness import LearnerStaleness


def confirmed_at_100(*, bound_s=60.0, learner=True, auth=True, read_takes_s=0.0):
    node = SimpleNamespace(
        config=SimpleNamespace(learner_max_staleness_s=bound_s),
        machine=SimpleNamespace(auth=SimpleNamespace(enabled=auth)),
        cluster=SimpleNamespace(is_learner=learner),
        now=100.0,
        clock=lambda: node.now,
    )

    async def linearize():
        node.now += read_takes_s

    node.linearize = linearize
    staleness = LearnerStaleness(node)
    rejects_at_start = staleness.error is not None
    asyncio.run(staleness.confirm())
    return node, staleness, rejects_at_start


def test_limit_is_measured_from_the_start_of_the_last_read():
    node, staleness, rejects_at_start = confirmed_at_100(read_takes_s=30.0)
    assert rejects_at_start
    node.now = 160.0
    assert staleness.error is None
    node.now = 160.1
    assert "60 s" in staleness.error.message


@pytest.mark.parametrize("exempt", [{"bound_s": 0.0}, {"learner": False}, {"auth": False}])
def test_limit_applies_only_to_learners_with_authentication(exempt):
    node, staleness, rejects_at_start = confirmed_at_100(**exempt)
    node.now = 1e9
    assert not rejects_at_start
    assert staleness.error is None
