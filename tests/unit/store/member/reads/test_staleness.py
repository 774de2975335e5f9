"""Tests for the staleness limit on users and API keys, using a stub node and clock."""

import asyncio
from types import SimpleNamespace

from kvstore.store.member.reads.staleness import StalenessLimit
from tests.support.event_loops import on_loop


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
    staleness = StalenessLimit(node)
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


def test_limit_of_zero_never_expires():
    node, staleness, rejects_at_start = confirmed_at_100(bound_s=0.0)
    node.now = 1e9
    assert not rejects_at_start
    assert staleness.credential_error is None


def test_voter_serves_from_its_start_until_the_limit():
    node, staleness, rejects_at_start = confirmed_at_100(learner=False)
    assert not rejects_at_start
    node.now = 160.1
    assert "60 s" in staleness.error.message


def test_limit_applies_to_api_keys_without_authentication():
    node, staleness, _ = confirmed_at_100(auth=False)
    assert staleness.credential_error is None
    node.now = 160.1
    assert staleness.error is None
    assert "60 s" in staleness.credential_error.message


@on_loop
async def test_member_stays_current_after_a_slow_read():
    durations_s = [7.5]
    member = SimpleNamespace(
        config=SimpleNamespace(learner_max_staleness_s=8),
        cluster=SimpleNamespace(is_learner=True),
        machine=SimpleNamespace(members=()),
        member_id=1,
        clock=asyncio.get_running_loop().time,
        linearize=lambda: asyncio.sleep(durations_s.pop() if durations_s else 0.01),
    )
    limit = StalenessLimit(member)
    confirming = asyncio.create_task(limit.run())
    await asyncio.sleep(7.6)
    try:
        for _ in range(100):
            assert limit.credential_error is None
            await asyncio.sleep(0.1)
    finally:
        confirming.cancel()
