"""Reads, writes and watches ZooKeeper's tree on the local member.

Changes are published as they are applied, before any client gets a response. After a commit with
too many changes for one time slice, or after a snapshot, they are replayed from the store's history
instead. The tree is `behind` meanwhile, and sessions hold their responses, so a replay speeds up
with the member's other writes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from kvstore.base.async_interface import TaskSet, cancel_and_wait
from kvstore.errors import NO_SPACE, EtcdError, detach
from kvstore.store.member.interface import Member, read_metered
from kvstore.store.statemachine import (
    MEMBER,
    ZOOKEEPER,
    ZOOKEEPER_SECURITY,
    Change,
    CommandKind,
    Job,
    StateView,
)
from kvstore.store.statemachine.znodes import (
    GATED_SCHEMES,
    SUPER,
    Keys,
    NodeEvent,
    Operation,
    Outcome,
    TreeView,
    acl_of,
    changed_session,
    close_session_payload,
    ended_session,
    node_events,
    read_outcome,
    select_changes,
    write_cost,
    write_payload,
)

_LOG = logging.getLogger(__name__)

_REPLAY_SLICE_CHANGES: Final = 128
_WATCHED_CHANGES_MAX: Final = 256
"""The most changes with a subscriber that are published as part of their commit."""
_WATCHED_CHANGES_AFTER_REPLAY_MAX: Final = 1_024
"""The same after a replay. Sessions are served while a larger commit is applied in slices."""
_RETRY_S: Final = 0.5
_WARNING_INTERVAL_S: Final = 30.0
_STARTUP_GRACE_S: Final = 3.0
"""The time for which the other members may still be starting, and no warning is logged."""

Subscriber = Callable[[Sequence[NodeEvent] | None], None]
"""Receives events in order, or None if some were lost to a compaction. It is called in the middle
of the member's work, and must not block."""


class Tree:
    """The tree under `prefix`. ACLs do not apply to its methods."""

    def __init__(self, member: Member, prefix: bytes) -> None:
        self.member = member
        self.prefix = prefix
        self.revision = member.revision
        """The revision up to which changes have been published."""
        self.behind = False
        """Whether the store has changes that are not published yet."""
        self.on_caught_up: Callable[[], None] = lambda: None
        self.on_session: Callable[[int, int, bool], None] = lambda _id, _revision, _ended: None
        """Called when a session is opened, moves or ends."""
        self.keys = Keys(prefix)
        self._subscribers: list[tuple[Subscriber, Callable[[str], bool]]] = []
        self._enabled = asyncio.Event()
        self._tasks = TaskSet()
        self._catching_up = False
        """Whether `_catch_up` runs. It outlasts `behind`, and a second one would repeat events."""
        self._behind_since = self._replay_after = 0.0
        """After a replay, larger commits are published at once for as long as it took, so that a
        series of them cannot starve the sessions."""
        self._replay_credit = 0
        """The changes that the replay may publish without yielding, in addition to its slice."""

    def start(self, *, with_security: bool = False) -> None:
        """Starts publishing changes, and enables the features in the background."""
        self.revision = self.member.revision
        # No prefix, because all changes advance `revision`.
        self._unsubscribe = self.member.kv.subscribe(self._changed)
        self._tasks.add(asyncio.create_task(self._enable(with_security)))

    async def stop(self) -> None:
        """Stops the background work."""
        self._unsubscribe()
        await cancel_and_wait(*self._tasks)

    @property
    def enabled(self) -> bool:
        """Whether the cluster has enabled the tree, so that it can be written."""
        return ZOOKEEPER in self.member.machine.features

    async def ready(self) -> None:
        """Waits until the tree can be written."""
        await self._enabled.wait()

    @property
    def security_enabled(self) -> bool:
        """Whether the cluster has enabled the `sasl` and `x509` schemes and super users."""
        return ZOOKEEPER_SECURITY in self.member.machine.features

    async def enable_security(self) -> None:
        """Makes `security_enabled` true. Raises EtcdError without a quorum."""
        await self.member.maintenance.features.demand(ZOOKEEPER_SECURITY)

    async def _enable(self, with_security: bool) -> None:
        await self._await_feature(ZOOKEEPER, "ZooKeeper clients")
        self._enabled.set()
        if with_security:
            # Not at the first login, which would then need a quorum.
            await self._await_feature(ZOOKEEPER_SECURITY, "ZooKeeper's SASL, x509 and super users")

    async def _await_feature(self, name: str, clients: str) -> None:
        warn_at = self.member.clock() + _STARTUP_GRACE_S
        while name not in self.member.machine.features:
            try:
                await self.member.maintenance.features.demand(name)
            except EtcdError as error:
                detach(error)
                if self.member.clock() >= warn_at:
                    warn_at = self.member.clock() + _WARNING_INTERVAL_S
                    _LOG.warning("cannot serve %s yet: %s", clients, error.message)
                await asyncio.sleep(_RETRY_S)

    # ---- reads and writes ------------------------------------------------------------------

    async def read[T](self, reader: Callable[[TreeView], T], *, linearizable: bool = False) -> T:
        """Calls `reader` on one state of the tree, without yielding to the event loop."""

        def job(tree: TreeView) -> Job[T]:
            yield from ()
            return reader(tree)

        return await self.scan(job, linearizable=linearizable)

    async def scan[T](
        self, job: Callable[[TreeView], Job[T]], *, linearizable: bool = False, copies: int = 0
    ) -> T:
        """Like `read`, for a long read that yields between slices. A read for a client passes
        `copies`; see `read_metered`."""

        def guarded(view: StateView) -> Job[tuple[T] | Exception]:
            # Any other exception than EtcdError would stop the member.
            try:
                return ((yield from job(TreeView(view, self.prefix))),)
            except Exception as error:
                return error

        kv = self.member.kv
        if copies:
            result = await read_metered(kv, guarded, copies=copies, linearizable=linearizable)
        else:
            result = await kv.read_async(guarded, linearizable=linearizable)
        if isinstance(result, Exception):
            raise result
        return result[0]

    async def write(
        self, operations: Sequence[Operation], session: int = 0, time_ms: int = 0
    ) -> Outcome:
        """Applies operations atomically, by default at the current time. Raises EtcdError if the
        cluster cannot replicate them."""
        member = self.member
        if any(entry.scheme in GATED_SCHEMES for entry in acl_of(operations)):
            await self.enable_security()
        cost = write_cost(operations)
        if cost and member.maintenance.over_quota(cost):
            raise NO_SPACE
        payload = write_payload(
            self.prefix, time_ms or member.wall_ms(), session, SUPER, operations
        )
        return read_outcome((await member.write_async(CommandKind.ZNODES, payload, MEMBER)).body)

    async def close_session(self, session_id: int) -> None:
        """Ends a session if it is alive, and deletes its ephemeral nodes in one revision."""
        payload = close_session_payload(self.prefix, session_id)
        await self.member.write_async(CommandKind.ZNODES, payload, MEMBER)

    # ---- changes ---------------------------------------------------------------------------

    def subscribe(
        self, subscriber: Subscriber, matches: Callable[[str], bool] = lambda _path: True
    ) -> Callable[[], None]:
        """Passes the events after `revision` to `subscriber`. Returns a function that stops it.

        The change of a node is skipped if its path `matches` for no subscriber.
        """
        self._subscribers = [*self._subscribers, (subscriber, matches)]

        def unsubscribe() -> None:
            self._subscribers = [each for each in self._subscribers if each[0] is not subscriber]

        return unsubscribe

    def _changed(self, changes: Sequence[Change] | None) -> None:
        if self.behind:
            # Twice, because a large range deletion can remove each key again without listing it.
            self._replay_credit += 2 * len(changes or ())
            return
        now = self.member.clock()
        has_replayed = now < self._replay_after
        limit = _WATCHED_CHANGES_AFTER_REPLAY_MAX if has_replayed else _WATCHED_CHANGES_MAX
        if changes is not None and self._publish(changes, limit):
            self.revision = changes[-1].revision
            return
        self.behind, self._behind_since, self._replay_credit = True, now, 0
        if not self._catching_up:
            self._catching_up = True
            self._tasks.spawn(self._catch_up())

    def _publish(self, changes: Sequence[Change], limit: int) -> bool:
        """Publishes changes, or returns false if more than `limit` have a subscriber."""
        prefix, filters = self.prefix, [each[1] for each in self._subscribers]
        watched, of_sessions = select_changes(self.keys, changes, filters, limit)
        if len(watched) > limit:
            return False
        for change in of_sessions:
            if session_id := changed_session(prefix, change):
                self.on_session(session_id, change.revision, bool(ended_session(prefix, change)))
        if events := [event for change in watched for event in node_events(prefix, change)]:
            self._notify(events)
        return True

    def _notify(self, events: Sequence[NodeEvent] | None) -> None:
        for subscriber, _ in self._subscribers:
            try:
                subscriber(events)
            except Exception:
                # Raises if the store has failed, so that no response is sent without the events.
                self.member.machine.settle()
                _LOG.exception("cannot deliver changes of the ZooKeeper tree")

    async def _catch_up(self) -> None:
        while self.behind and not self.member.stopped:
            try:
                await self.member.kv.read_async(self._replay, linearizable=False)
            except EtcdError as error:
                detach(error)
                await asyncio.sleep(_RETRY_S)
        self._catching_up = False
        self.on_caught_up()

    def _replay(self, view: StateView) -> Job[None]:
        """Publishes the changes up to the view's revision."""
        complete = False
        try:
            if view.compact_revision <= self.revision:
                changes = view.changes(self.revision + 1, view.revision + 1)
                while chunk := list(islice(changes, _REPLAY_SLICE_CHANGES)):
                    self._publish(chunk, len(chunk))
                    if self._replay_credit >= len(chunk):
                        self._replay_credit -= len(chunk)
                    elif len(chunk) == _REPLAY_SLICE_CHANGES:
                        yield
                complete = True
        finally:
            # An aborted replay is not repeated, because that would duplicate events.
            self.revision = view.revision
            if not complete:
                self._notify(None)
        self.behind = self.revision < self.member.revision
        now = self.member.clock()
        self._replay_after = now + (now - self._behind_since)
