"""Tracks `X-Consul-Index` for service queries and wakes blocking queries when it advances.

Each response belongs to a *topic*, such as ("health", "web"). A topic's index is the store revision
of its last change, so indexes are comparable across members. A client that fails over to another
member misses no changes; at worst it gets one redundant response.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Hashable, Iterable
from functools import partial

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.http.long_poll import BatchWaker, Waiters, completed_wait

type Topic = Hashable


class ChangeIndex:
    """One member's topic indexes and the requests blocked on them."""

    def __init__(self) -> None:
        self._floor = 1
        """The index of every topic that is not in `_indexes`."""
        self._indexes: dict[Topic, int] = {}
        """Indexes by topic, ordered from least to most recently changed."""
        self._waker = BatchWaker(limits.WAKEUPS_PER_ITERATION)
        self._waiting: dict[Topic, Waiters] = {}
        self.closed = False
        """Once set, requests no longer block."""

    def index(self, topic: Topic) -> int:
        """Returns a revision at or after the topic's last change."""
        return self._indexes.get(topic, self._floor)

    def advance(self, topics: Iterable[Topic], revision: int) -> None:
        """Records that the topics changed at `revision`."""
        for topic in topics:
            index = max(revision, self._indexes.pop(topic, self._floor))
            self._indexes[topic] = index
            if topic in self._waiting:
                self._waiting[topic].changed(index)
        while len(self._indexes) > limits.TOPICS_MAX:
            # Evict the least recently changed topic. Raising the floor keeps its index from
            # decreasing.
            self._floor = max(self._floor, self._indexes.pop(next(iter(self._indexes))))

    def advance_all(self, revision: int) -> None:
        """Raises the index of every topic to `revision`, because earlier changes are unknown."""
        self._indexes.clear()
        self._floor = max(self._floor, revision)
        for waiters in self._waiting.values():
            waiters.changed(self._floor)

    def close(self) -> None:
        """Wakes all blocked requests and stops further requests from blocking."""
        self.closed = True
        for waiters in self._waiting.values():
            waiters.changed(math.inf)

    def wait(self, topic: Topic, client_index: int, seconds: float) -> Awaitable[bool]:
        """Waits until the topic's index exceeds `client_index` or the timeout elapses."""
        if self.closed or self.index(topic) > client_index:
            return completed_wait(True)
        waiters = self._waiting.get(topic)
        if waiters is None:
            on_empty = partial(self._waiting.pop, topic)
            waiters = self._waiting[topic] = Waiters(self._waker, on_empty)
        return waiters.wait(client_index, seconds)
