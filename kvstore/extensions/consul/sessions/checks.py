"""Invalidates a session when one of its checks fails or is deregistered, or its node is.

Every member does this; revoking a lease is idempotent. The decision depends only on the current
state, so a member that starts later finds what the others left undone.

A member's view of the catalog can lag behind its copy of the sessions. A session is therefore
evaluated only after the view has caught up with the session's creation. Otherwise, a check that was
registered just before would appear to be missing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import cancel_and_wait
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import ALIVE
from kvstore.extensions.consul.catalog.view import ConsulView, topic_of
from kvstore.extensions.consul.checks.states import checks_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.store.member.indexes.key_change import KeyChange, StoredKey
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.consul.records import SESSIONS, Session

_LOG = logging.getLogger(__name__)
_MISSING: Final = "Missing"


def failed_check(session: Session, statuses: Mapping[str, str]) -> str:
    """Describes the session's first missing or critical check. Returns "" if there is none.

    `serfHealth` passes on a node that has no agent.
    """
    for check_id in sorted(session.check_ids):
        if check_id not in statuses and check_id != ALIVE:
            return f"{_MISSING} check '{check_id:.100}' registration"
        if statuses.get(check_id) == "critical":
            return f"Check '{check_id:.100}' is in critical state"
    return ""


def _depends_on_catalog(session: Session) -> bool:
    return bool(session.node_created or session.check_ids - {ALIVE})


class SessionChecks:
    """Ties sessions to the catalog on one member. `run` is its background task."""

    def __init__(self, context: ExtensionContext, view: ConsulView) -> None:
        self._member = context.member
        self._store = context.store
        self._registry = context.registry
        self._view = view
        self._monitors: dict[bytes, asyncio.Task[None]] = {}
        """A task for each session that depends on the catalog, by the session's key."""
        self._indexer = self._store.follow("consul sessions", (SESSIONS,), self._apply)

    async def admit(self, session: Session) -> Session:
        """Returns a new session, bound to its node. Raises `ApiError` unless its checks pass
        in this member's applied state."""
        await self._refresh()
        session = session._replace(node_created=self._node_created(session.node))
        if failure := self._failure(session):
            raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, failure)
        return session

    async def run(self) -> None:
        """Monitors the sessions until canceled."""
        try:
            await self._indexer.run()
        finally:
            await cancel_and_wait(*self._monitors.values())

    def _apply(self, changes: Sequence[KeyChange]) -> None:
        for key, _, stored in changes:
            self._stop(key)
            if stored is not None:
                self._start(key, stored)

    def _start(self, key: bytes, stored: StoredKey) -> None:
        session = Session.read(stored.value)
        if session is not None and stored.lease and _depends_on_catalog(session):
            monitor = partial(self._monitor, key, session, stored.lease)
            self._monitors[key] = self._member.start_task("consul session checks", monitor)

    def _stop(self, key: bytes) -> None:
        if task := self._monitors.pop(key, None):
            task.cancel()

    async def _monitor(self, key: bytes, session: Session, lease: int) -> None:
        """Waits for the session to fail, then has its lease revoked."""
        if failure := await self._wait_for_failure(session):
            _LOG.info("invalidating Consul session %r: %r", session.id, failure)
            # The failure is final, so a retry must not examine the checks again.
            revoke = partial(self._store.revoke, lease, MEMBER)
            self._monitors[key] = self._member.start_task("consul session revocation", revoke)

    async def _wait_for_failure(self, session: Session) -> str:
        """Returns the reason for the failure, or "" if the member is stopping."""
        await self._registry.catch_up()
        change_index, topic = self._view.change_index, topic_of("node", session.node)
        while not change_index.closed:
            index = change_index.index(topic)
            await self._refresh()
            failure = self._failure(session)
            if failure.startswith(_MISSING):  # the check may have moved during the refresh
                await self._refresh()
                failure = self._failure(session)
            if failure:
                return failure
            await change_index.wait(topic, index, limits.WAIT_DEFAULT_S)
        return ""

    async def _refresh(self) -> None:
        await self._view.keys.refresh()
        await self._view.settle()

    def _node_created(self, name: str) -> int:
        node = self._view.keys.nodes.get(name)
        return node.created if node is not None and node.external else 0

    def _failure(self, session: Session) -> str:
        if session.node_created not in (0, self._node_created(session.node)):
            return f"{_MISSING} node registration"
        node = self._view.keys.nodes.get(session.node)
        states = node.check_states() if node is not None else []
        for check_id in session.check_ids:
            for entry in self._view.check_owners(session.node, check_id):
                states += checks_of(entry.valid_instance)
        # Another user's copy of a check must not invalidate the session, so critical ones go first.
        states.sort(key=lambda each: each.status != "critical")
        return failed_check(session, {each.definition.id: each.status for each in states})
