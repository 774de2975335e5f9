"""Manages a member's service watches: starting, resuming and progress notifications.

`feeds` produces their messages. A subscriber that reconnects with a revision resumes from there if
this member still has the changes since then and the selection evaluates each instance
independently. Otherwise it gets a new snapshot, with the final events that it has missed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from kvstore.base.tasks import wait_event
from kvstore.errors import EtcdError
from kvstore.model.names import ServiceName
from kvstore.registry import limits
from kvstore.registry.catalog import Catalog, Delta
from kvstore.registry.errors import behind
from kvstore.registry.history import History
from kvstore.registry.lookups import read_entries
from kvstore.registry.selection import Selection
from kvstore.registry.visibility import ServiceFilter
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Batch, Feed, FeedKey, Scope, Subscriber

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


class WatchManager:
    """All service watches on one member."""

    def __init__(self, member: Member, catalog: Catalog, history: History) -> None:
        self._member = member
        self._history = history
        self.catalog = catalog
        self._feeds: dict[Scope, dict[FeedKey, Feed]] = {}
        self._recent: deque[Delta] = deque()
        self._recent_after = -1
        """`_recent` holds all changes after this revision. Negative until the catalog is loaded."""
        self._newer: asyncio.Event | None = None
        """Set by the next change. It exists only while a request waits for a revision."""
        self._had_leader = True
        self._timer: asyncio.TimerHandle | None = None
        self._departure_callbacks: list[Callable[[Subscriber], None]] = []
        catalog.follow(
            "recent changes", self._record, events_only=True, on_gap=self._restart_recent
        ).start()

    def subscribe_to_departures(self, callback: Callable[[Subscriber], None]) -> None:
        """Calls `callback` with each subscriber that leaves."""
        self._departure_callbacks.append(callback)

    def _record(self, deltas: Sequence[Delta]) -> None:
        self._recent.extend(deltas)
        while len(self._recent) > limits.RECENT_DELTAS:
            self._recent_after = self._recent.popleft().revision
        self._wake_waiting()

    def _restart_recent(self) -> None:
        self._recent.clear()
        self._recent_after = self.catalog.revision
        self._wake_waiting()

    def _wake_waiting(self) -> None:
        if self._newer is not None:
            self._newer.set()
            self._newer = None

    async def reached(self, revision: int) -> None:
        """Waits until the catalog has reached `revision`."""
        while self.catalog.revision < revision:
            self._newer = self._newer or asyncio.Event()
            # Changes to other keys do not set the event.
            await wait_event(self._newer, limits.REVISION_POLL_S)

    async def subscribe(
        self,
        scope: Scope,
        selection: Selection,
        *,
        id_: str = "",
        after_revision: int = 0,
        visible: ServiceFilter | None = None,
        permissions_changed: bool = False,
    ) -> Subscriber:
        """Starts a watch, which the caller must close. Raises UNAVAILABLE if the subscriber is
        ahead of this member and the cluster is unreachable, or TOO_MANY_REQUESTS.

        The watch omits the services that are not `visible`. With `permissions_changed`, others may
        have been visible at `after_revision`, so it starts with a snapshot.
        """
        await self.catalog.wait_ready()
        if after_revision > self.catalog.revision:
            # The subscriber has seen a later revision on another member.
            try:
                async with asyncio.timeout(limits.RESUME_WAIT_S):
                    await self.reached(after_revision)
            except TimeoutError:
                after_revision = await self._resume_revision(after_revision)
        if after_revision and selection.omits_standby and isinstance(scope, ServiceName):
            # A resumed watch has no snapshot that would parse the instances in slices.
            await read_entries(self.catalog.entries(scope))
        feed = self._feeds.get(scope, {}).get((selection, visible))
        if feed is None:
            feed = Feed(self.catalog, self._history, scope, selection, visible, self._left)
            self._feeds.setdefault(scope, {})[selection, visible] = feed
        subscriber = Subscriber(feed, id_, after_revision)
        subscriber.sent_at = asyncio.get_running_loop().time()
        feed.flush()
        feed.subscribers[subscriber] = None
        subscriber.position = feed.end
        subscriber.permissions_changed = permissions_changed
        if after_revision and not permissions_changed:
            self._resume(subscriber, after_revision)
        if self._timer is None:
            self._had_leader = bool(self._member.leader_id)
            self._timer = asyncio.get_running_loop().call_later(limits.WATCH_TICK_S, self._tick)
        return subscriber

    async def _resume_revision(self, after: int) -> int:
        """Returns the revision to resume from when the subscriber is still ahead of this member.

        If the cluster itself has not reached that revision, it was restored from a backup, and the
        result is 0 to force a snapshot. A member that cannot reach the cluster must fail instead,
        because serving an older state would bring back removed instances.
        """
        try:
            await self.catalog.catch_up()
        except EtcdError:
            raise behind(self.catalog.revision, after) from None
        return after if after <= self.catalog.revision else 0

    def _resume(self, subscriber: Subscriber, after: int) -> None:
        feed = subscriber.feed
        if not (0 <= self._recent_after <= after and feed.selection.is_plain):
            return
        missed: deque[Delta] = deque()
        for delta in reversed(self._recent):
            if delta.revision <= after:
                break
            if feed.covers(delta.name.of):
                missed.appendleft(delta)
        if feed.had_standby(list(missed)):
            # An older member may have sent these instances, so only a snapshot removes them.
            return
        subscriber.needs_snapshot = False
        subscriber.acked = after
        events = feed.replay(list(missed), after)
        if events:
            newest = missed[-1].revision
            subscriber.resumed = Batch(events[0].revision, newest, feed.self_preservation(), events)
            subscriber.expect_ack(subscriber.resumed)
        else:
            subscriber.progress_due = True

    def _left(self, feed: Feed, subscriber: Subscriber) -> None:
        """Handles a subscriber leaving, and closes its feed if it was the last."""
        for callback in self._departure_callbacks:
            callback(subscriber)
        if not feed.subscribers:
            feed.close()
            del self._feeds[feed.scope][feed.selection, feed.visible]
            if not self._feeds[feed.scope]:
                del self._feeds[feed.scope]

    def _tick(self) -> None:
        """Sends progress notifications to idle subscribers, or to all if a leader was lost or
        regained."""
        self._timer = None
        if not self._feeds:
            return
        has_leader = bool(self._member.leader_id)
        leader_changed = has_leader is not self._had_leader
        self._had_leader = has_leader
        quiet_since = asyncio.get_running_loop().time() - limits.WATCH_PROGRESS_S
        for feed in self.feeds():
            feed.trim()
            for subscriber in feed.subscribers:
                if leader_changed or subscriber.sent_at < quiet_since:
                    subscriber.request_progress()
        self._timer = asyncio.get_running_loop().call_later(limits.WATCH_TICK_S, self._tick)

    def feeds(self) -> list[Feed]:
        return [feed for of_scope in self._feeds.values() for feed in of_scope.values()]

    def feeds_of(self, service: ServiceName) -> list[Feed]:
        """Returns the feeds that cover a service, after flushing them."""
        scopes: tuple[Scope, ...] = (service, service.namespace, ALL_NAMESPACES)
        feeds = [feed for scope in scopes for feed in self._feeds.get(scope, {}).values()]
        found = [feed for feed in feeds if feed.covers(service)]
        for feed in found:
            feed.flush()
        return found

    def subscribers_in(
        self, scope: Scope, id_: str, visible: ServiceFilter | None
    ) -> list[Subscriber]:
        """Returns a subscriber's streams for exactly this scope and these readable services."""
        return [
            subscriber
            for feed in self._feeds.get(scope, {}).values()
            if feed.visible == visible
            for subscriber in feed.subscribers
            if subscriber.id == id_
        ]

    def close(self) -> None:
        """Closes all streams."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for feed in self.feeds():
            for subscriber in list(feed.subscribers):
                subscriber.close()
