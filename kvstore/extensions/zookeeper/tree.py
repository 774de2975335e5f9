"""Reads, writes and watches ZooKeeper's tree on the local member.

Changes are published as they are applied, before any client gets a response. After a commit with
too many changes for one time slice, or after a snapshot, the tree's indexer delivers them in
slices instead. The tree is `behind` meanwhile, and sessions hold their responses.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import cancel_and_wait
from kvstore.errors import EtcdError, detach
from kvstore.store.member.callbacks import awaited
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import ZOOKEEPER, ZOOKEEPER_SECURITY
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.reads.view import StateView
from kvstore.store.statemachine.results import ApplyResult, Change
from kvstore.store.statemachine.znodes.acls import GATED_SCHEMES
from kvstore.store.statemachine.znodes.paths import shared_keys
from kvstore.store.statemachine.znodes.payloads import (
    acl_schemes,
    close_session_payload,
    read_outcome,
    write_cost,
    write_payload,
)
from kvstore.store.statemachine.znodes.reads import (
    TreeView,
    changed_session,
    ended_session,
    node_events,
    select_changes,
)
from kvstore.store.statemachine.znodes.types import SUPER, NodeEvent, Operation, Outcome

_LOG = logging.getLogger(__name__)

_WATCHED_CHANGES_MAX: Final = 256
"""The most changes with a watch that are published as part of their commit."""
_WATCHED_CHANGES_AFTER_REPLAY_MAX: Final = 1_024
"""The same after a replay. Sessions are served while a larger commit is applied in slices."""
_RETRY_S: Final = 0.5
_WARNING_INTERVAL_S: Final = 30.0
_STARTUP_GRACE_S: Final = 3.0
"""The time for which the other members may still be starting, and no warning is logged."""


class TreeListener(Protocol):
    """Receives the changes of a tree. It is called in the middle of the member's work, and must not
    block."""

    def is_watched(self, path: str) -> bool:
        """Returns whether the events of a node are needed."""

    def nodes_changed(self, events: Sequence[NodeEvent]) -> None:
        """Receives events in order."""

    def session_changed(self, session_id: int, revision: int, ended: bool) -> None:
        """Called when a session is opened, moves or ends."""

    def events_lost(self) -> None:
        """Called if events were compacted before they could be published."""

    def caught_up(self) -> None:
        """Called when the tree is no longer `behind`."""


def _at_once(reader: Callable[[TreeView], Any], tree: TreeView) -> Job[Any]:
    yield from ()
    return reader(tree)


def _guarded(job: Callable[[TreeView], Job[Any]], prefix: bytes, view: StateView) -> Job[Any]:
    """Returns a job's result or its exception, which could otherwise stop the member."""
    try:
        return (yield from job(TreeView(view, prefix)))
    except Exception as error:
        return error


class Tree:
    """The tree under `prefix`. ACLs do not apply to its methods."""

    def __init__(
        self, context: ExtensionContext, prefix: bytes, listener: TreeListener | None = None
    ) -> None:
        self._member = context.member
        self._store = context.store
        self.prefix = prefix
        self.keys = shared_keys(prefix)
        self._listener = listener
        self._indexer = context.store.follow_encoded(
            "zookeeper watches",
            (self.keys.nodes, self.keys.sessions),
            self._publish,
            held_keys=None,
            on_gap=self._events_lost,
            on_ready=self._caught_up,
            is_quick=self._is_quick,
        )
        self._enabled = asyncio.Event()
        self._enabling: asyncio.Task[None] | None = None
        self._replay_after = 0.0
        """After a replay, larger commits are published at once for as long as it took, so that a
        series of them cannot starve the sessions."""

    def start(self, *, with_security: bool = False) -> None:
        """Starts publishing changes, and enables the features in the background."""
        self._indexer.start()
        enable = partial(self._enable, with_security)
        self._enabling = self._member.start_task("zookeeper features", enable)

    async def stop(self) -> None:
        """Stops the background work."""
        self._indexer.stop()
        await cancel_and_wait(self._enabling)

    @property
    def revision(self) -> int:
        """The revision up to which changes have been published."""
        return self._indexer.revision if self._indexer.is_running else self._store.revision

    @property
    def behind(self) -> bool:
        """Whether the store has changes that are not published yet."""
        return not self._indexer.ready

    @property
    def enabled(self) -> bool:
        """Whether the cluster has enabled the tree, so that it can be written."""
        return self._store.has_feature(ZOOKEEPER)

    async def ready(self) -> None:
        """Waits until the tree can be written."""
        await self._enabled.wait()

    @property
    def security_enabled(self) -> bool:
        """Whether the cluster has enabled the `sasl` and `x509` schemes and super users."""
        return self._store.has_feature(ZOOKEEPER_SECURITY)

    async def enable_security(self) -> None:
        """Makes `security_enabled` true. Raises EtcdError without a quorum."""
        await self._store.enable_feature(ZOOKEEPER_SECURITY)

    async def _enable(self, with_security: bool) -> None:
        await self._await_feature(ZOOKEEPER, "ZooKeeper clients")
        self._enabled.set()
        if with_security:
            # Not at the first login, which would then need a quorum.
            await self._await_feature(ZOOKEEPER_SECURITY, "ZooKeeper's SASL, x509 and super users")

    async def _await_feature(self, name: str, clients: str) -> None:
        warn_at = self._member.clock() + _STARTUP_GRACE_S
        while not self._store.has_feature(name):
            try:
                await self._store.enable_feature(name)
            except EtcdError as error:
                detach(error)
                if self._member.clock() >= warn_at:
                    warn_at = self._member.clock() + _WARNING_INTERVAL_S
                    _LOG.warning("cannot serve %s yet: %s", clients, error.message)
            else:
                return
            await asyncio.sleep(_RETRY_S)

    # ---- reads and writes ------------------------------------------------------------------

    async def read[T](self, reader: Callable[[TreeView], T], *, linearizable: bool = False) -> T:
        """Calls `reader` on one state of the tree, without yielding to the event loop."""
        result: T = await self.scan(partial(_at_once, reader), linearizable=linearizable)
        return result

    async def scan[T](
        self, job: Callable[[TreeView], Job[T]], *, linearizable: bool = False, copies: int = 0
    ) -> T:
        """Like `read`, for a long read that yields between slices. A read for a client passes
        `copies`; see `StoreApi.read_async`."""
        guarded = partial(_guarded, job, self.prefix)
        outcome = await self._store.read_async(guarded, linearizable=linearizable, copies=copies)
        if isinstance(outcome, Exception):
            raise outcome
        result: T = outcome
        return result

    async def write(
        self, operations: Sequence[Operation], session: int = 0, time_ms: int = 0
    ) -> Outcome:
        """Applies operations atomically, by default at the current time. Raises EtcdError if the
        cluster cannot replicate them."""
        if not acl_schemes([operations]).isdisjoint(GATED_SCHEMES):
            await self.enable_security()
        self._store.check_quota(write_cost(operations))
        time_ms = time_ms or self._member.wall_ms()
        payload = write_payload(self.prefix, time_ms, session, SUPER, operations)
        return read_outcome((await self._propose(payload)).body)

    async def close_session(self, session_id: int) -> None:
        """Ends a session if it is alive, and deletes its ephemeral nodes in one revision."""
        await self._propose(close_session_payload(self.prefix, session_id))

    def _propose(self, payload: bytes) -> Awaitable[ApplyResult]:
        return awaited(lambda done: self._store.propose(CommandKind.ZNODES, payload, done, MEMBER))

    # ---- changes ---------------------------------------------------------------------------

    def _is_quick(self, changes: Sequence[Change]) -> bool:
        if len(changes) <= _WATCHED_CHANGES_MAX or self._listener is None:
            return True
        has_replayed = self._member.clock() < self._replay_after
        limit = _WATCHED_CHANGES_AFTER_REPLAY_MAX if has_replayed else _WATCHED_CHANGES_MAX
        watched, _ = select_changes(self.keys, changes, self._listener.is_watched, limit)
        return len(watched) <= limit

    def _publish(self, changes: Sequence[Change]) -> None:
        prefix, listener = self.prefix, self._listener
        if listener is None:
            return
        watched, of_sessions = select_changes(self.keys, changes, listener.is_watched, len(changes))
        for change in of_sessions:
            if session_id := changed_session(prefix, change):
                ended = bool(ended_session(prefix, change))
                listener.session_changed(session_id, change.revision, ended)
        if watched:
            events = [event for change in watched for event in node_events(prefix, change)]
            self._notify(listener, events)

    def _notify(self, listener: TreeListener, events: Sequence[NodeEvent]) -> None:
        try:
            listener.nodes_changed(events)
        except Exception:
            # Raises if the store has failed, so that no response is sent without the events.
            self._store.raise_if_failed()
            _LOG.exception("cannot deliver changes of the ZooKeeper tree")

    def _events_lost(self) -> None:
        if self._listener is not None:
            self._listener.events_lost()

    def _caught_up(self) -> None:
        now = self._member.clock()
        self._replay_after = now + (now - self._indexer.behind_since)
        if self._listener is not None:
            self._listener.caught_up()
