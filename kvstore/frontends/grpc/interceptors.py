"""Interceptors that run before every method, in the same order as in etcd.

1. A learner serves only reads, unless it is configured to serve everything.
2. The `client-api-version` metadata must be ASCII. It is recorded in a metric.
3. A call with `hasleader: true` is rejected while there is no known leader. A stream opened with it
   is closed after three consecutive checks find no leader. A stream may still open during the first
   election timeout without a leader: etcd would not have noticed a crash yet, and its clients end a
   watch that is rejected when it reconnects.
4. A member that is unavailable because its disk is full rejects bidirectional streams, because they
   would never receive anything. The same applies to a member whose authentication data is stale.
5. When authentication is enabled, the caller is identified (`authenticator`) and must satisfy the
   method's rule (`rules`). Key-level permissions are checked by the operation itself, against the
   state in which it executes.
6. The call is counted for its user, and waits if it exceeds a rate limit (`user_limits`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from functools import partial
from typing import Final

from kvstore.errors import (
    INVALID_CLIENT_API_VERSION,
    NO_LEADER,
    NOT_SUPPORTED_FOR_LEARNER,
    EtcdError,
)
from kvstore.frontends.grpc import limits
from kvstore.frontends.grpc.authentication import Authenticator, LoginNotAppliedError, carries_token
from kvstore.frontends.grpc.authorization import RULES, AccessRule
from kvstore.frontends.grpc.call import (
    Call,
    MethodTable,
    Session,
    SessionHandler,
    StreamHandler,
    StreamWriter,
    UnaryHandler,
    UnaryResult,
)
from kvstore.frontends.grpc.delayed_calls import authorized_stream, await_handler, client_error
from kvstore.frontends.grpc.leadership import LeaderMonitor, until_lost
from kvstore.frontends.grpc.user_limits import limited_handler, limited_stream
from kvstore.security.settings import LoginConfig
from kvstore.store.member.member import Member
from kvstore.store.member.users import Principal

_NO_CALL: Final[tuple[str, Mapping[str, str | bytes], tuple[str, str]]] = ("", {}, ("", ""))
_ALWAYS_AUTHORIZED: Final = (AccessRule.ADMIN, AccessRule.ETCD_ADMIN, AccessRule.AUTHENTICATED)
"""The rules that apply even on a member that knows no user, which may be new or lag far behind.

LOCAL_ADMIN is for diagnostics, which must not wait for a stalled member to catch up.
"""


def is_restricted_learner(member: Member) -> bool:
    """Returns whether the member is a learner restricted to the requests that etcd's learners
    serve."""
    return member.cluster.is_learner and not member.config.learner_serves


class Interceptors:
    """Wraps handlers with the interceptors and counts calls by client version."""

    def __init__(self, member: Member, config: LoginConfig | None = None) -> None:
        """`config` configures authentication. Raises BadKeyError if the token signing key is
        unusable."""
        self._member = member
        self.monitor = LeaderMonitor(member)
        self.authenticator = Authenticator(member, config or LoginConfig())
        self.clients: dict[tuple[str, str], int] = {}
        """Call counts, keyed by (unary or stream, client-api-version)."""
        self._last: tuple[str, Mapping[str, str | bytes], tuple[str, str]] = _NO_CALL
        """The kind, metadata and label of the previous call, unless it required a leader.

        The server shares one metadata mapping among calls with identical headers, and most calls
        resemble the previous one.
        """
        self._has_token = False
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
        self._has_token = carries_token(metadata)
        if metadata.get("hasleader") != "true":
            self._last = (kind, metadata, label)
            return False
        self._last = _NO_CALL
        member = self._member
        if not member.leader_id and not (kind == "stream" and member.cluster.recently_lost_leader):
            raise NO_LEADER
        return True

    def reject_if_learner(self) -> None:
        """Performs check 1."""
        if is_restricted_learner(self._member):
            raise NOT_SUPPORTED_FOR_LEARNER

    def unary(
        self, table: MethodTable, path: str, handler: UnaryHandler, *, learner: bool = False
    ) -> None:
        """Registers a unary method with the interceptors. If `learner` is true, learners also serve
        it."""
        member = self._member
        rule = RULES[path]
        always = rule in _ALWAYS_AUTHORIZED
        limited = limited_handler(member.accounts, member.work, path, handler)

        def intercepted(call: Call) -> UnaryResult:
            if not learner and is_restricted_learner(member):
                raise NOT_SUPPORTED_FOR_LEARNER
            self.admit("unary", call.metadata)
            if self._needs_identity() or always:
                return self._authenticated(rule, limited, call)
            return limited(call)

        table.unary(path, intercepted)

    def _needs_identity(self) -> bool:
        """Returns whether to identify the caller that was just admitted.

        Once there are users, authentication may be enabled without this member knowing yet.
        """
        auth = self.authenticator.auth
        return self._has_token or auth.enabled or auth.revision > 1

    def principal_of(self, call: Call) -> Principal | None:
        """Returns the caller's principal, for a handler that may catch up with the cluster's first
        user. Until then, the interceptors ignore client certificates."""
        if call.principal is not None or carries_token(call.metadata):
            return call.principal
        return self.authenticator.find(call)

    def _authenticated(self, rule: AccessRule, handler: UnaryHandler, call: Call) -> UnaryResult:
        """Authenticates the call, then runs the handler if `rule` allows the caller."""
        if rule is AccessRule.OPEN:
            return handler(call)
        if rule is AccessRule.CHECKED or rule is AccessRule.FAILOVER:
            try:
                call.principal = self.authenticator.find(call)
            except LoginNotAppliedError:
                return self._authorize_and_run(rule, handler, call)
            except EtcdError as error:
                raise client_error(rule, error) from None
            return handler(call)
        return self._authorize_and_run(rule, handler, call)

    async def _authorize_and_run(
        self, rule: AccessRule, handler: UnaryHandler, call: Call
    ) -> bytes:
        try:
            await self.authorize(rule, call)
            return await await_handler(handler, call)
        except EtcdError as error:
            raise client_error(rule, error) from None

    async def authorize(self, rule: AccessRule, call: Call) -> None:
        """Identifies the caller and raises if `rule` denies access."""
        if rule is AccessRule.OPEN:
            return
        call.principal = await self.authenticator.wait(call)
        if rule is AccessRule.ADMIN:
            await self._member.linearize()
            self._member.users.permit_admin(call.principal)
        elif rule in (AccessRule.LOCAL_ADMIN, AccessRule.ETCD_ADMIN):
            await self.require_admin(call.principal)
        elif rule is AccessRule.ETCD_AUTHENTICATED or (
            rule is AccessRule.OPTIONAL_AUTH and call.principal is not None
        ):
            self.require_user(call.principal)
        if rule in (AccessRule.ADMIN, AccessRule.LOCAL_ADMIN, AccessRule.AUTHENTICATED):
            await self._member.users.retry_denied(partial(self.require_valid_user, call.principal))

    async def require_valid_user(self, principal: Principal | None) -> None:
        """Like `require_user`, but also raises for an outdated JWT or an unknown user."""
        if (permissions := self._member.users.permissions(principal)) is not None:
            permissions.require_authenticated()

    def require_user(self, principal: Principal | None) -> None:
        """Raises if the caller is unauthenticated or its login is no longer valid."""
        if (permissions := self._member.users.permissions(principal, for_keys=False)) is not None:
            permissions.require_authenticated()

    async def require_admin(self, principal: Principal | None) -> None:
        """Raises unless the caller is an administrator according to the cluster's current
        authentication state.

        A member that cannot catch up, and has not learned that authentication is enabled, allows
        all callers. This check therefore suffices only for requests about the member itself. The
        others have the rule ADMIN, or are authorized again before they are proposed or applied.
        """
        auth = self.authenticator.auth
        if auth.enabled or (auth.revision > 1 and self._member.leader_id):
            try:
                await self._member.linearize()
            except EtcdError:
                if self.authenticator.auth.enabled:
                    raise
        elif self._member.leader_id and not self._member.is_leader:
            # It knows no user, but it may be new or lag far behind.
            await self._member.users.try_catch_up()
        self._member.users.permit_admin(principal)

    def stream(
        self, table: MethodTable, path: str, handler: StreamHandler, *, learner: bool = False
    ) -> None:
        """Registers a server-streaming method with the interceptors."""
        member, rule = self._member, RULES[path]
        handler = limited_stream(member.accounts, path, handler)

        def intercepted(call: Call) -> AsyncIterator[bytes]:
            if not learner:
                self.reject_if_learner()
            requires_leader = self.admit("stream", call.metadata)
            messages = (
                authorized_stream(self.authorize, member, rule, handler, call)
                if self._needs_identity() or rule in _ALWAYS_AUTHORIZED
                else handler(call)
            )
            if requires_leader or self.authenticator.auth.enabled:
                return until_lost(messages, self.monitor, requires_leader=requires_leader)
            return messages

        table.stream(path, intercepted)

    def session(
        self, table: MethodTable, path: str, handler: SessionHandler, *, needs_leader: bool = False
    ) -> None:
        """Registers a bidirectional method with the interceptors. The handler must authenticate the
        caller itself. With `needs_leader`, streams are closed as if they had `hasleader: true`."""

        member, monitor = self._member, self.monitor

        def intercepted(writer: StreamWriter) -> Session:
            self.reject_if_learner()
            requires_leader = self.admit("stream", writer.metadata) or needs_leader
            if (
                error := member.maintenance.disk.fenced_error or member.maintenance.staleness.error
            ) is not None:
                raise error
            session = handler(writer)
            ticket = monitor.add(writer.finish, requires_leader=requires_leader)
            return _MonitoredSession(session, monitor, ticket)

        table.session(path, intercepted)


class _MonitoredSession:
    """A session that unregisters from the leader monitor when it closes."""

    __slots__ = ("_monitor", "_session", "_ticket", "half_closed", "received", "take")

    def __init__(self, session: Session, monitor: LeaderMonitor, ticket: int) -> None:
        self._session = session
        self._monitor = monitor
        self._ticket = ticket
        self.received = session.received
        self.half_closed = session.half_closed
        self.take = session.take

    @property
    def accepting(self) -> bool:
        return self._session.accepting

    def closed(self) -> None:
        self._monitor.remove(self._ticket)
        self._session.closed()
