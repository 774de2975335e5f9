"""The sessions of one member: delivers their watch events and keeps their leases alive.

A request only marks its session as active. At each tick, the leases of all active sessions are
renewed in one call to the leader. Only the requests of an overdue session wait for a renewal, so a
connection is closed if its renewal stays unconfirmed: the client then learns of the danger before
its session expires, and has time to reach another member.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError
from kvstore.extensions.zookeeper import jute
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.extensions.zookeeper.pipeline import Client
from kvstore.extensions.zookeeper.reaper import Reaper
from kvstore.extensions.zookeeper.session import Session, WritePolicy
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.extensions.zookeeper.watches import WatchTable
from kvstore.store.member.limits import MAX_RENEWALS_PER_CALL
from kvstore.store.statemachine.znodes.acls import permits
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import Acl, NodeEvent, Perm

_TICK_S: Final = 0.2
_LEADERLESS_ELECTIONS: Final = 3
"""The number of election timeouts without a leader after which a member stops serving."""


class ZooKeeperServer:
    """Serves ZooKeeper sessions from a running member. It is the tree's `TreeListener`."""

    def __init__(
        self, context: ExtensionContext, prefix: bytes, settings: ZooKeeperSettings | None = None
    ) -> None:
        self.settings = settings or ZooKeeperSettings()
        self.tree = Tree(context, prefix, self)
        self.reaper = Reaper(context.member, self.tree)
        self.write_policy: WritePolicy | None = None
        self.watches: WatchTable[Session] = WatchTable()
        self.connections: dict[Session, None] = {}
        self.sessions: dict[int, Session] = {}
        """The connections that own a session, by its ID."""
        self.disconnected: list[Session] = []
        """The connections closed since the last tick whose last request still needs a renewal."""
        self._context = context
        self._member = context.member
        self._store = context.store
        self._supervisor = context.member.task_scope("zookeeper")
        self._is_running = False
        self._leader_seen_at = -float("inf")

    def start(self) -> None:
        """Starts the background work. A server can be started only once."""
        settings = self.settings
        is_secured = any((settings.sasl_passwords, settings.required_schemes, settings.super_users))
        self._is_running = True
        self.tree.start(with_security=is_secured)
        self.reaper.start(self._supervisor)
        self._supervisor.start("session renewals", self._run)

    async def stop(self) -> None:
        """Closes all connections. Their sessions can move to other members."""
        self._is_running = False
        self._close_all("the member is stopping")
        await self._supervisor.stop()
        await self.tree.stop()

    @property
    def serving(self) -> bool:
        """Whether this member accepts sessions. It continues to during a normal election."""
        member = self._member
        if not (self._is_running and member.is_available and self.tree.enabled):
            return False
        grace_s = _LEADERLESS_ELECTIONS * member.election_s
        return bool(member.leader_id) or member.clock() - self._leader_seen_at < grace_s

    def connection(self, client: Client) -> Session:
        """Returns the state machine for a new connection."""
        session = Session(self._context, self, client)
        self.connections[session] = None
        return session

    def _close_all(self, reason: str) -> None:
        for session in list(self.connections):
            session.close(reason)

    # ---- changes ---------------------------------------------------------------------------

    def is_watched(self, path: str) -> bool:
        """Returns whether a change of a node can trigger a watch."""
        return self.watches.may_trigger(path)

    def events_lost(self) -> None:
        """Clients restore their watches when they reconnect, and learn what has changed."""
        self._close_all("watch events were lost to a compaction")
        self.reaper.scan_soon()

    def nodes_changed(self, events: Sequence[NodeEvent]) -> None:
        """Delivers events to the sessions that watch them."""
        if not self.watches.count:
            return
        triggered: list[tuple[NodeEvent, list[Session]]] = []
        for event in events:
            watchers = self.watches.trigger(event.type, event.path)
            if watchers:
                triggered.append((event, watchers))
        if not triggered:
            return
        with self._store.peek_view() as view:
            tree = TreeView(view, self.tree.prefix)
            # A multi can have thousands of events with one long ACL.
            readers: dict[tuple[Acl, ...], dict[Session, bool]] = {}
            for event, watchers in triggered:
                frame = jute.event(event.type, event.path, event.zxid)
                acl = tree.event_acl(event)
                permitted = readers.setdefault(acl, {})
                for session in watchers:
                    if session not in permitted:
                        permitted[session] = permits(acl, Perm.READ, session.identities)
                    if permitted[session] and session.client.may_read:
                        session.deliver(event.zxid, frame)
        _, watchers = triggered[0]
        if len(triggered) == len(watchers) == 1:
            # There is nothing to batch, and the next holder of a lock waits for this event.
            watchers[0].client.flush()

    def session_changed(self, session_id: int, revision: int, ended: bool) -> None:
        """Closes the connection of a session that has moved or ended."""
        session = self.sessions.get(session_id)
        if session is not None and revision > session.epoch and not session.closing:
            session.close("the session has expired" if ended else "the session has moved")
        if ended:
            self.reaper.session_ended(session_id)

    def caught_up(self) -> None:
        """Resumes the sessions that have held their responses."""
        for session in list(self.connections):
            session.process()

    # ---- leases ----------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            self._tick()
            await asyncio.sleep(min(_TICK_S, self.settings.min_timeout_ms / 10_000))

    def _tick(self) -> None:
        now = self._member.clock()
        if self._member.leader_id:
            self._leader_seen_at = now
        due, self.disconnected = self.disconnected, []
        if not self.serving:
            for session in list(self.connections):
                if session.id:
                    session.close("this member has no leader, or is fenced")
            return
        due += [
            session
            for session in list(self.connections)
            if session.timeout_ms and self._check(session, now)
        ]
        # Without a leader, renewals would only pile up.
        for start in range(0, len(due) if self._member.leader_id else 0, MAX_RENEWALS_PER_CALL):
            chunk = due[start : start + MAX_RENEWALS_PER_CALL]
            ids = [session.id for session in chunk]
            self._store.keep_many_alive(ids, partial(self._renewed, chunk, now))

    def _check(self, session: Session, now: float) -> bool:
        """Closes a connection that has timed out. Returns whether its lease needs a renewal."""
        if not session.epoch:
            session.process()  # Closes a resumed connection whose login is late.
        timeout_s = session.timeout_ms / 1000
        if session.active:
            session.active = False
            session.active_at = now
            if session.renewal_due_at is None and session.epoch and session.client.may_read:
                session.renewal_due_at = now
        elif now - session.active_at > timeout_s:
            session.close("the client has been silent for its session timeout")
            return False
        due_at = session.renewal_due_at
        if due_at is None:
            return False
        if session.is_overdue(now) and now - due_at > timeout_s / 6:
            session.close("the leader has not confirmed the session")
            return False
        return True

    def _renewed(
        self,
        sessions: list[Session],
        sent_at: float,
        ttls: Sequence[int] | None,
        _error: EtcdError | None,
    ) -> None:
        if ttls is None:
            return  # The next tick retries.
        for session, ttl in zip(sessions, ttls, strict=True):
            if ttl > 0 and sent_at > session.renewed_at:
                session.renewed_at = sent_at
                session.renewal_due_at = session.active_at if session.active_at > sent_at else None
            elif not ttl and not session.closing:
                session.close("the session has expired")
