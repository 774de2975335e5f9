"""Tests the change index and its blocking queries."""

from __future__ import annotations

import asyncio

from kvstore.doors.consul import limits
from kvstore.doors.consul.news import News
from tests.unit.store.node.on_loop import on_loop


def test_index_is_never_below_last_change() -> None:
    news = News()
    assert news.index("a") == 1
    news.moved(("a", "b"), 5)
    news.moved(("a",), 7)
    assert [news.index(each) for each in "abc"] == [7, 5, 1]
    news.anew(9)
    assert [news.index(each) for each in "abc"] == [9, 9, 9]


def test_evicted_topic_index_does_not_decrease() -> None:
    news = News()
    for number in range(limits.TOPICS_KEPT + 10):
        news.moved((number,), number + 2)
    assert news.index(9) == news.index("never changed") == 11
    assert news.index(10) == 12


@on_loop
async def test_only_waiters_with_older_index_wake() -> None:
    news = News()
    news.moved(("a",), 5)
    await news.wait("a", 4, 60)  # the index is already higher

    async def wait(topic: str, known: int) -> tuple[str, int]:
        await news.wait(topic, known, 60)
        return topic, known

    waits = [("a", 5), ("a", 1_000), ("b", 5)] + [("a", 6)] * 200
    tasks = [asyncio.ensure_future(wait(*each)) for each in waits]
    await asyncio.sleep(0)
    assert news.waiting == len(tasks)
    news.moved(("a",), 6)
    assert await tasks[0] == ("a", 5)
    assert news.waiting == len(tasks) - 1
    news.moved(("a",), 7)
    assert len(await asyncio.gather(*tasks[3:])) == 200
    assert news.waiting == 2
    news.close()
    await asyncio.gather(*tasks[1:3])
    await news.wait("a", 1_000, 60)
    assert news.waiting == 0
