"""Tracks `X-Consul-Index` for service queries and wakes blocking queries when it advances.

Each response belongs to a *topic*, such as ("health", "web"). A topic's index is the store revision
of its last change, so indexes are comparable across members. A client that fails over to another
member misses no changes; at worst it gets one redundant response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable
from functools import partial
from typing import Final

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.batch_waker import BatchWaker
from kvstore.frontends.http.wait import Unsubscribe, Wake

type Topic = Hashable
"""A request can also wait for a frozenset of topics, which changes whenever one of them does."""

_BEYOND_ANY_INDEX: Final = 10**20


class ChangeIndex:
    """One member's topic indexes and the requests blocked on them."""

    def __init__(self) -> None:
        self._floor = 1
        """The index of every topic that is not in `_indexes`."""
        self._indexes: dict[Topic, int] = {}
        """Indexes by topic, ordered from least to most recently changed."""
        self._waker = BatchWaker(limits.WAKEUPS_PER_ITERATION)
        self._waiting: dict[Topic, dict[Wake, int]] = {}
        """The function that ends each wait, and the index that a change must exceed."""
        self.closed = False
        """Once set, requests no longer block."""

    def index(self, topic: Topic) -> int:
        """Returns a revision at or after the topic's last change."""
        if isinstance(topic, frozenset):
            return max([self.index(each) for each in topic])
        return self._indexes.get(topic, self._floor)

    def advance(self, topics: Iterable[Topic], revision: int) -> None:
        """Records that the topics changed at `revision`."""
        for topic in topics:
            index = max(revision, self._indexes.pop(topic, self._floor))
            self._indexes[topic] = index
            if topic in self._waiting:
                _wake_older(self._waiting[topic], index)
        while len(self._indexes) > limits.TOPICS_MAX:
            # Evict the least recently changed topic. Raising the floor keeps its index from
            # decreasing.
            self._floor = max(self._floor, self._indexes.pop(next(iter(self._indexes))))

    def advance_all(self, revision: int) -> None:
        """Raises the index of every topic to `revision`, because earlier changes are unknown."""
        self._indexes.clear()
        self._floor = max(self._floor, revision)
        for waiters in self._waiting.values():
            _wake_older(waiters, self._floor)

    def close(self) -> None:
        """Wakes all blocked requests and stops further requests from blocking."""
        self.closed = True
        for waiters in self._waiting.values():
            _wake_older(waiters, _BEYOND_ANY_INDEX)

    def subscribe(self, topic: Topic, last_seen: int, wake: Wake) -> Unsubscribe:
        """Calls `wake` once the topic's index exceeds `last_seen`. See `Wait`."""
        for each in _parts_of(topic):
            self._waiting.setdefault(each, {})[wake] = last_seen
        if self.closed or self.index(topic) > last_seen:
            wake(None)
        return partial(self._unsubscribe, topic, wake)

    def _unsubscribe(self, topic: Topic, wake: Wake) -> None:
        for each in _parts_of(topic):
            waiters = self._waiting[each]
            del waiters[wake]
            if not waiters:
                del self._waiting[each]

    async def wait(self, topic: Topic, last_seen: int, seconds: float) -> None:
        """Like `subscribe`, for a background task. Also returns when the timeout elapses."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, self._waker.wake, woken)
        unsubscribe = self.subscribe(topic, last_seen, lambda _: self._waker.wake(woken))
        try:
            await woken
        finally:
            timer.cancel()
            unsubscribe()


def _parts_of(topic: Topic) -> list[Topic]:
    return list(topic) if isinstance(topic, frozenset) else [topic]


def _wake_older(waiters: dict[Wake, int], index: int) -> None:
    for wake, last_seen in waiters.items():
        if last_seen < index:
            wake(None)
