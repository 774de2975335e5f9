"""Who is asked about a removal, whose word counts, and what is told of changes not on disk."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.errors import EtcdError
from kvstore.store.machine import Member
from kvstore.store.node.member_news import MemberNews
from kvstore.store.node.transport import Cluster
from tests.unit.store.node.leaping import LeapingLoop

OWN, CLUSTER = 9, 0xC1


def members(*ids: int, learners: tuple[int, ...] = ()) -> dict[int, Member]:
    return {id_: Member(id_, f"n{id_}", (f"http://n{id_}:1",), (), id_ in learners) for id_ in ids}


class Others:
    """What the members at some addresses know; who is not named does not answer."""

    def __init__(self, **views: dict[int, Member]) -> None:
        self.views = views
        self.asked: list[str] = []

    async def fetch_cluster(self, url: str) -> Cluster:
        name = url.removeprefix("http://").removesuffix(":1")
        self.asked.append(name)
        if name not in self.views:
            raise ConnectionRefusedError(url)
        return Cluster(CLUSTER, tuple(self.views[name].values()))


def news(
    others: Others, known: dict[int, Member], *, removed: bool
) -> tuple[MemberNews, list[bool]]:
    """And a list that says, once the member ends, whether it does so at once."""
    ended: list[bool] = []
    machine = SimpleNamespace(members=known, removed_members={OWN} if removed else set())
    node: Any = SimpleNamespace(
        member_id=OWN, cluster_id=CLUSTER, machine=machine, leader_id=0, joined=OWN in known
    )
    running: Any = SimpleNamespace(
        network=others,
        timing=SimpleNamespace(election_s=1.0),
        told_removed=asyncio.Event(),
        retire=lambda at_once: ended.append(at_once),
    )
    return MemberNews(node, running), ended


def leaves(others: Others, known: dict[int, Member], *, removed: bool) -> list[bool]:
    """Whether it ends within 100 s: nothing, or whether it did so at once."""

    async def wait() -> list[bool]:
        found, ended = news(others, known, removed=removed)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(found.leave_when_removed(), 100)
        return ended

    with asyncio.Runner(loop_factory=LeapingLoop) as runner:
        return runner.run(wait())


@pytest.mark.parametrize(
    ("others", "ends"),
    [
        (Others(n1=members(1, 2, 3), n2=members(1, 2, 3), n3=members(1, 2, 3, OWN)), True),
        (Others(n1=members(1, 2, 3), n2=members(1, 2, 3, OWN), n3=members(1, 2, 3, OWN)), False),
        (Others(n1=members(1, 2, 3)), False),
        (Others(), False),
    ],
)
def test_a_removed_member_stays_until_most_of_the_others_know(others: Others, ends: bool) -> None:
    assert leaves(others, members(1, 2, 3), removed=True) == [False] * ends


def test_members_that_took_the_place_of_those_it_remembers_count() -> None:
    newer = members(1, 4, 5)
    others = Others(n1=newer, n4=newer)
    assert leaves(others, members(1, 2, 3), removed=True) == [False]
    # Unless it was never told that it is removed: one member can have been forced into another
    # cluster.
    assert leaves(others, members(1, 2, 3, OWN), removed=False) == []


def test_learners_are_not_asked_to_remember() -> None:
    known = members(1, 2, learners=(2,))
    others = Others(n1=known)
    assert leaves(others, known, removed=True) == [False]
    assert others.asked == ["n1"]


@pytest.mark.parametrize("question", [None, 1, [], [1], [1, 2, 3], ["a", "b"]])
def test_questions_that_no_member_asks(question: object) -> None:
    found, _ = news(Others(), {}, removed=False)
    with pytest.raises(EtcdError, match="malformed peer request"):
        asyncio.run(found.answer_table()["committed"](question))  # type: ignore[arg-type]
