"""Interceptors that run before every method, in the same order as in etcd.

1. A learner serves only reads, unless it is configured to serve everything.
2. The `client-api-version` metadata must be ASCII. It is recorded in a metric.
3. A call with `hasleader: true` is rejected while there is no known leader. A stream opened with it
   is closed after three consecutive checks find no leader.
4. A member that is unavailable because its disk is full rejects bidirectional streams, because they
   would never receive anything. The same applies to a learner whose authentication data is stale.
5. When authentication is enabled, the caller is identified (`identities`) and must satisfy the
   method's rule (`rules`). Key-level permissions are checked by the operation itself, against the
   state in which it executes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from typing import Final

from kvstore.doors.grpc import limits
from kvstore.doors.grpc.call import (
    Call,
    MethodTable,
    Outlet,
    Session,
    SessionHandler,
    StreamHandler,
    UnaryAnswer,
    UnaryHandler,
)
from kvstore.doors.grpc.delayed_calls import entered, forwarded, told
from kvstore.doors.grpc.identities import Ahead, Identities, carries_token
from kvstore.doors.grpc.leadership import LeaderMonitor, until_lost
from kvstore.doors.grpc.rules import RULES, Rule
from kvstore.errors import (
    INVALID_CLIENT_API_VERSION,
    NO_LEADER,
    NOT_SUPPORTED_FOR_LEARNER,
    EtcdError,
)
from kvstore.security.settings import LoginConfig
from kvstore.store.node.node import Node
from kvstore.store.node.users import Asker

__all__ = ("Guard", "refuses_clients")

_NO_CALL: Final[tuple[str, Mapping[str, str | bytes], tuple[str, str]]] = ("", {}, ("", ""))


def refuses_clients(node: Node) -> bool:
    """Returns whether the member is a learner restricted to the requests that etcd's learners
    serve."""
    return node.is_learner and not node.config.learner_serves


class Guard:
    """Wraps handlers with the interceptors and counts calls by client version."""

    def __init__(self, node: Node, config: LoginConfig | None = None) -> None:
        """`config` configures authentication. Raises BadKey if the token signing key is
        unusable."""
        self._node = node
        self._monitor = LeaderMonitor(node)
        self.identities = Identities(node, config or LoginConfig())
        self.clients: dict[tuple[str, str], int] = {}
        """Call counts, keyed by (unary or stream, client-api-version)."""
        self._last: tuple[str, Mapping[str, str | bytes], tuple[str, str]] = _NO_CALL
        """The kind, metadata and label of the previous call, unless it required a leader.

        The server shares one metadata mapping among calls with identical headers, and most calls
        resemble the previous one.
        """
        self._named = False
        """Whether the previous call carried a token. `_last` describes either that call or none."""

    def admit(self, kind: str, metadata: Mapping[str, str | bytes]) -> bool:
        """Performs checks 2 and 3. Returns whether the call requires a leader."""
        last_kind, last_metadata, label = self._last
        if metadata is last_metadata and kind is last_kind:
            self.clients[label] += 1
            return False
        version = metadata.get("client-api-version", "unknown")
        # gRPC requires ASCII header values. Anything else has been decoded incorrectly.
        if not isinstance(version, str) or not version.isascii():
            raise INVALID_CLIENT_API_VERSION
        label = (kind, version)
        clients = self.clients
        if label not in clients and len(clients) >= limits.MAX_CLIENT_VERSIONS:
            label = (kind, "other")
        clients[label] = clients.get(label, 0) + 1
        self._named = carries_token(metadata)
        if metadata.get("hasleader") != "true":
            self._last = (kind, metadata, label)
            return False
        self._last = _NO_CALL
        if not self._node.leader_id:
            raise NO_LEADER
        return True

    def refuse_learner(self) -> None:
        """Performs check 1."""
        if refuses_clients(self._node):
            raise NOT_SUPPORTED_FOR_LEARNER

    def unary(
        self, table: MethodTable, path: str, handler: UnaryHandler, *, learner: bool = False
    ) -> None:
        """Registers a unary method with the interceptors. If `learner` is true, learners also serve
        it."""
        node, identities = self._node, self.identities
        rule = RULES[path]
        careful = rule is Rule.ADMIN  # this member may not know yet that authentication is enabled

        def guarded(call: Call) -> UnaryAnswer:
            if not learner and refuses_clients(node):
                raise NOT_SUPPORTED_FOR_LEARNER
            self.admit("unary", call.metadata)
            if self._named or identities.auth.enabled or (careful and identities.auth.revision > 1):
                return self._known(rule, handler, call)
            return handler(call)

        table.unary(path, guarded)

    def _known(self, rule: Rule, handler: UnaryHandler, call: Call) -> UnaryAnswer:
        """Authenticates the call, then runs the handler if `rule` allows the caller."""
        if rule is Rule.OPEN:
            return handler(call)
        if rule is Rule.CHECKED or rule is Rule.FAILOVER:
            try:
                call.asker = self.identities.find(call)
            except Ahead:
                return self._later(rule, handler, call)
            except EtcdError as error:
                raise told(rule, error) from None
            return handler(call)
        return self._later(rule, handler, call)

    async def _later(self, rule: Rule, handler: UnaryHandler, call: Call) -> bytes:
        try:
            await self.enter(rule, call)
            return await forwarded(handler, call)
        except EtcdError as error:
            raise told(rule, error) from None

    async def enter(self, rule: Rule, call: Call) -> None:
        """Identifies the caller and raises if `rule` denies access."""
        if rule is Rule.OPEN:
            return
        call.asker = await self.identities.wait(call)
        if rule is Rule.ADMIN:
            await self.administer(call.asker)
        elif rule is Rule.AUTHENTICATED or (rule is Rule.OPTIONAL_AUTH and call.asker is not None):
            self.identify(call.asker)

    def identify(self, asker: Asker | None) -> None:
        """Raises if the caller is unauthenticated or its credentials are no longer valid."""
        auth = self.identities.auth
        if auth.enabled:
            rights = auth.rights(asker)
            if rights is not None:
                rights.identify()

    async def administer(self, asker: Asker | None) -> None:
        """Raises unless the caller is an administrator according to the cluster's current
        authentication state.

        A partitioned member that has not learned that authentication is enabled allows all callers.
        """
        auth = self.identities.auth
        if auth.enabled or (auth.revision > 1 and self._node.leader_id):
            try:
                await self._node.linearize()
            except EtcdError:
                if self.identities.auth.enabled:
                    raise
        auth = self.identities.auth
        if auth.enabled:
            rights = auth.rights(asker)
            if rights is not None:
                rights.administer()

    def stream(
        self, table: MethodTable, path: str, handler: StreamHandler, *, learner: bool = False
    ) -> None:
        """Registers a server-streaming method with the interceptors."""
        rule = RULES[path]

        def guarded(call: Call) -> AsyncIterator[bytes]:
            if not learner:
                self.refuse_learner()
            wants_leader = self.admit("stream", call.metadata)
            auth = self.identities.auth
            known = self._named or auth.enabled or (rule is Rule.ADMIN and auth.revision > 1)
            messages = entered(self.enter, rule, handler, call) if known else handler(call)
            if wants_leader or (auth.enabled and self._node.is_learner):
                return until_lost(messages, self._monitor, wants_leader=wants_leader)
            return messages

        table.stream(path, guarded)

    def session(self, table: MethodTable, path: str, handler: SessionHandler) -> None:
        """Registers a bidirectional method with the interceptors. The handler must authenticate the
        caller itself."""

        def guarded(outlet: Outlet) -> Session:
            self.refuse_learner()
            wants_leader = self.admit("stream", outlet.metadata)
            if (error := self._node.aside_for or self._node.duties.staleness.error) is not None:
                raise error
            session = handler(outlet)
            ticket = self._monitor.add(outlet.finish, wants_leader=wants_leader)
            return _Monitored(session, lambda: self._monitor.remove(ticket))

        table.session(path, guarded)


class _Monitored:
    """A session that unregisters from the leader monitor when it closes."""

    def __init__(self, session: Session, leave: Callable[[], None]) -> None:
        self._session = session
        self._leave = leave
        self.received = session.received
        self.half_closed = session.half_closed
        self.take = session.take

    @property
    def accepting(self) -> bool:
        return self._session.accepting

    def closed(self) -> None:
        self._leave()
        self._session.closed()
