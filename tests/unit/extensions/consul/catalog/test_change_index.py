"""Tests the change index and its blocking queries."""

from __future__ import annotations

import asyncio

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.change_index import ChangeIndex
from tests.support.event_loops import on_loop


def test_index_is_never_below_last_change() -> None:
    index = ChangeIndex()
    assert index.index("a") == 1
    index.advance(("a", "b"), 5)
    index.advance(("a",), 7)
    assert [index.index(each) for each in "abc"] == [7, 5, 1]
    index.advance_all(9)
    assert [index.index(each) for each in "abc"] == [9, 9, 9]


def test_evicted_topic_index_does_not_decrease() -> None:
    index = ChangeIndex()
    for number in range(limits.TOPICS_MAX + 10):
        index.advance((number,), number + 2)
    assert index.index(9) == index.index("never changed") == 11
    assert index.index(10) == 12


@on_loop
async def test_only_waiters_with_older_index_wake() -> None:
    index = ChangeIndex()
    index.advance(("a",), 5)
    await index.wait("a", 4, 60)  # the index is already higher

    async def wait(topic: str, client_index: int) -> tuple[str, int]:
        await index.wait(topic, client_index, 60)
        return topic, client_index

    def waiting() -> int:
        return sum(map(len, index._waiting.values()))

    waits = [("a", 5), ("a", 1_000), ("b", 5)] + [("a", 6)] * 200
    tasks = [asyncio.ensure_future(wait(*each)) for each in waits]
    await asyncio.sleep(0)
    assert waiting() == len(tasks)
    index.advance(("a",), 6)
    assert await tasks[0] == ("a", 5)
    assert waiting() == len(tasks) - 1
    index.advance(("a",), 7)
    assert len(await asyncio.gather(*tasks[3:])) == 200
    assert waiting() == 2
    index.close()
    await asyncio.gather(*tasks[1:3])
    await index.wait("a", 1_000, 60)
    assert waiting() == 0


def test_a_set_of_topics_changes_with_each_of_them() -> None:
    index, both = ChangeIndex(), frozenset("ab")
    for revision, topic in enumerate("ab", 2):
        woken: list[object] = []
        unsubscribe = index.subscribe(both, index.index(both), woken.append)
        index.advance("c", revision)
        assert not woken
        index.advance(topic, revision)
        assert (woken, index.index(both)) == ([None], revision)
        unsubscribe()
    assert not index._waiting
