"""Tests for how a member confirms its removal and reports unpersisted membership changes."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import EtcdError
from kvstore.store.member.membership.propagation import MembershipPropagation
from kvstore.store.member.transport import Cluster
from kvstore.store.statemachine import MemberRecord
from tests.support.event_loops import run_simulated

OWN, CLUSTER = 9, 0xC1


def members(*ids: int, learners: tuple[int, ...] = ()) -> dict[int, MemberRecord]:
    return {
        id_: MemberRecord(id_, f"n{id_}", (f"http://n{id_}:1",), (), id_ in learners) for id_ in ids
    }


class FakeNetwork:
    """A fake network with each member's view of the cluster. Members that are not listed are
    unreachable."""

    def __init__(self, **views: dict[int, MemberRecord]) -> None:
        self.views = views
        self.queried: list[str] = []

    async def fetch_cluster(self, url: str) -> Cluster:
        name = url.removeprefix("http://").removesuffix(":1")
        self.queried.append(name)
        if name not in self.views:
            raise ConnectionRefusedError(url)
        return Cluster(CLUSTER, tuple(self.views[name].values()))


def make_propagator(
    others: FakeNetwork, known: dict[int, MemberRecord], *, removed: bool
) -> tuple[MembershipPropagation, list[bool]]:
    """Returns a `MembershipPropagation` and a list that records, when the member stops, whether it
    stops immediately."""
    stops: list[bool] = []
    machine = SimpleNamespace(members=known, removed_members={OWN} if removed else set())
    node: Any = SimpleNamespace(
        member_id=OWN,
        cluster=SimpleNamespace(id=CLUSTER, joined=OWN in known),
        machine=machine,
        leader_id=0,
    )
    running: Any = SimpleNamespace(
        network=others,
        register_rpc=lambda _method, _handler: None,
        timing=SimpleNamespace(election_s=1.0),
        removal_notified=asyncio.Event(),
        retire=lambda **options: stops.extend(options.values()),
    )
    return MembershipPropagation(node, running), stops


def leaves(others: FakeNetwork, known: dict[int, MemberRecord], *, removed: bool) -> list[bool]:
    """Returns an empty list if the member still runs after 100 s, or a list with whether it stopped
    immediately."""

    async def wait() -> list[bool]:
        propagator, stops = make_propagator(others, known, removed=removed)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(propagator.leave_when_removed(), 100)
        return stops

    return run_simulated(wait())


@pytest.mark.parametrize(
    ("others", "ends"),
    [
        (FakeNetwork(n1=members(1, 2, 3), n2=members(1, 2, 3), n3=members(1, 2, 3, OWN)), True),
        (
            FakeNetwork(n1=members(1, 2, 3), n2=members(1, 2, 3, OWN), n3=members(1, 2, 3, OWN)),
            False,
        ),
        (FakeNetwork(n1=members(1, 2, 3)), False),
        (FakeNetwork(), False),
    ],
)
def test_removed_member_runs_until_a_majority_knows_of_the_removal(
    others: FakeNetwork, ends: bool
) -> None:
    assert leaves(others, members(1, 2, 3), removed=True) == [False] * ends


def test_replacements_of_known_members_count_toward_the_majority() -> None:
    newer = members(1, 4, 5)
    others = FakeNetwork(n1=newer, n4=newer)
    assert leaves(others, members(1, 2, 3), removed=True) == [False]
    # This requires that it knows of its removal, because one member may have been forced into a new
    # cluster.
    assert leaves(others, members(1, 2, 3, OWN), removed=False) == []


def test_learners_are_not_queried() -> None:
    known = members(1, 2, learners=(2,))
    others = FakeNetwork(n1=known)
    assert leaves(others, known, removed=True) == [False]
    assert others.queried == ["n1"]


@pytest.mark.parametrize("payload", [None, 1, [], [1], [1, 2, 3], ["a", "b"]])
def test_malformed_requests_are_rejected(payload: object) -> None:
    propagator, _ = make_propagator(FakeNetwork(), {}, removed=False)
    with pytest.raises(EtcdError, match="malformed peer request"):
        asyncio.run(propagator._serve_committed(payload))


@pytest.mark.parametrize("iterations", range(4))
def test_cancellation_is_not_lost_when_a_notification_arrives(iterations: int) -> None:
    async def is_canceled() -> bool:
        propagator, _ = make_propagator(FakeNetwork(), members(1, 2, OWN), removed=False)
        task = asyncio.create_task(propagator.leave_when_removed())
        await asyncio.sleep(0.1)
        propagator._runtime.removal_notified.set()
        for _ in range(iterations):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait((task,), timeout=10)
        return task.cancelled()

    assert run_simulated(is_canceled())
