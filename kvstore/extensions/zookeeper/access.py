"""Maps ZooKeeper connections to kvstore users, and keeps their permissions current.

A connection acts as the user of its login (`addauth digest user:password`), or else of its SASL
name, or else of its client certificate, or else as --zookeeper-user. Permissions must cover the
whole key prefix, because one operation touches several keys. ZooKeeper's ACLs apply in addition.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final
from weakref import WeakValueDictionary

from kvstore.api.access import AccessApi
from kvstore.api.context import ExtensionContext
from kvstore.base.audit_events import DENIED, LOGIN, OK, Actor
from kvstore.base.audit_notes import CURRENT, AuditedRequest
from kvstore.errors import AUTH_FAILED, NO_PASSWORD_USER, EtcdError, detach
from kvstore.extensions.zookeeper import auditing
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.extensions.zookeeper.messages import Request
from kvstore.extensions.zookeeper.session import MAX_CREDENTIAL_BYTES, MAX_IDENTITIES
from kvstore.frontends.grpc.authentication import actor_of
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.frontends.grpc.keys import prefix_end
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal

_LOG = logging.getLogger(__name__)
_WARNING_INTERVAL_S: Final = 10.0


class AccessPolicy:
    """Looks up permissions for all connections of a member."""

    def __init__(self, context: ExtensionContext, settings: ZooKeeperSettings) -> None:
        self.access = context.access
        self.store = context.store
        self._member = context.member
        self.slow_requests = context.serve.slow_requests
        self.settings = settings
        self.default = Principal(AuthMethod.CERTIFICATE, settings.user) if settings.user else None
        self._end = prefix_end(settings.prefix)
        self.logins = Logins(context.access)
        self._warned_at = float("-inf")

    @property
    def enabled(self) -> bool:
        """Whether kvstore's authentication is enabled."""
        return self.access.enabled

    @property
    def stale(self) -> bool:
        """Whether this member's users and permissions may be out of date."""
        return self.access.enabled and self.access.staleness_error is not None

    def permissions(self, principal: Principal | None) -> tuple[bool, bool]:
        """Returns whether a principal may read the tree, and whether it may also change it."""
        if not self.enabled:
            return True, True
        try:
            granted = self.access.state.permissions(principal)
        except EtcdError as error:
            detach(error)
            return False, False
        if granted is None:
            return True, True
        read = granted.in_tree.readable.covers(self.settings.prefix, self._end)
        return read, read and granted.in_tree.writable.covers(self.settings.prefix, self._end)

    def warn(self, address: str, principal: Principal | None) -> None:
        """Logs why a client is denied, which ZooKeeper's error codes cannot express."""
        now = self._member.clock()
        if now - self._warned_at < _WARNING_INTERVAL_S:
            return
        if principal is None:
            reason = (
                "it has no user, or its password is wrong; log in with `addauth digest "
                "USER:PASSWORD` or a client certificate, grant the prefix to a user with its SASL "
                "name, or set --zookeeper-user"
            )
        else:
            reason = self._missing_permission(principal)
        if reason:
            self._warned_at = now
            _LOG.warning("denied ZooKeeper client %s: %s", address or "on a local socket", reason)

    def _missing_permission(self, principal: Principal) -> str:
        """Returns why a user may not read or change the tree, or "" if the user may do both."""
        try:
            if (granted := self.access.permissions(principal)) is not None:
                granted.in_tree.read(self.settings.prefix, self._end)
                granted.in_tree.write(self.settings.prefix, self._end)
        except EtcdError as error:
            detach(error)
            return error.detail or f"user {principal.user!r} does not exist or must log in again"
        return ""


class ConnectionAccess:
    """The user and permissions of one connection."""

    def __init__(self, policy: AccessPolicy, peer: str, certificate_user: str | None) -> None:
        self._policy = policy
        self._peer = peer
        self._user = policy.default
        if certificate_user is not None:
            self._user = Principal(AuthMethod.CERTIFICATE, certificate_user)
        self._sasl_user: Principal | None = None
        self.has_subject = False
        """Whether the client has an `x509` identity."""
        self._unverified = False
        """Whether credentials were accepted without a check, because authentication was off."""
        self.principal: Principal | None = None
        """None while authentication is disabled, so that no log entry requires that feature."""
        self.may_read = self.may_write = False
        self.pending: dict[bytes, None] = {}
        """The digest credentials that have not been tried as a login yet."""
        self.update()

    @property
    def admitted(self) -> bool:
        """Whether the client has satisfied --zookeeper-require-auth."""
        schemes = self._policy.settings.required_schemes
        identities = {"sasl": self._sasl_user, "x509": self.has_subject}
        return not schemes or any(identities[scheme] for scheme in schemes)

    def update(self) -> bool:
        """Recomputes the permissions. Returns false if the connection must be closed.

        The client then reconnects, sends its credentials again and restores its watches.
        """
        enabled, could_read = self._policy.enabled, self.may_read
        self.principal = self._user if enabled else None
        has_login = self._user is not None and self._user.method != AuthMethod.CERTIFICATE
        sasl_user = self._sasl_user if enabled and not has_login else None
        if sasl_user and self._policy.permissions(sasl_user)[0]:
            self.principal = sasl_user
        if (enabled and self._unverified) or not self.admitted:
            self.may_read = self.may_write = False
        else:
            self.may_read, self.may_write = self._policy.permissions(self.principal)
        return self.may_read or not could_read

    def sasl_finished(self, user: str, accepted: bool) -> None:
        """Records the result of SASL authentication, for the next `update`."""
        if accepted:
            # As with a certificate, the member vouches for the name, and no stored password does.
            self._sasl_user = Principal(AuthMethod.CERTIFICATE, user)
        if (log := self._policy.access.audit_log) is not None:
            log.record(
                LOGIN,
                (auditing.API, self._peer, user, "sasl"),
                "sasl",
                OK if accepted else DENIED,
                {},
            )

    def add_credentials(self, credentials: bytes) -> None:
        """Keeps digest credentials for `log_in`, if authentication is enabled."""
        if not self._policy.enabled:
            self._unverified = True
        elif len(credentials) <= MAX_CREDENTIAL_BYTES and len(self.pending) < MAX_IDENTITIES:
            self.pending[credentials] = None

    async def log_in(self) -> None:
        """Tries the pending credentials as logins. Raises EtcdError if they cannot be verified.

        Clients send them in any order, and those that are no login are still identities for ACLs.
        They are tried as a password only if that could succeed and add a user, so they do not count
        as failed logins while the client has access.
        """
        policy, peer = self._policy, self._peer
        logins = policy.logins
        pairs = [each.decode(errors="replace").partition(":")[::2] for each in self.pending]
        self.pending = {}
        await policy.store.linearize()
        tried = False
        tokens = [logins.by_token(password, peer) for _, password in pairs]
        for (name, password), principal in zip(pairs, tokens, strict=True):
            is_logged_in = any(
                each and each.user == name and each.method != AuthMethod.CERTIFICATE
                for each in (self._user, *tokens)
            )
            if (
                principal is None
                and name in policy.access.state.users
                and not (is_logged_in or logins.has_failed(name, password, peer))
            ):
                tried = True
                principal = await logins.by_password(name, password, peer)
            if principal is None:
                continue
            if policy.permissions(principal)[0]:
                self._user = principal
                self.update()
            else:
                policy.warn(peer.partition(":")[2], principal)
                logins.audit(principal, peer, DENIED)
        if not tried and not self.may_read:
            # It takes as long as a new wrong password, and so does not reveal which users exist.
            name, password = pairs[0]
            await logins.by_password(name, password, peer)

    def record(
        self, request: Request, code: int, zxid: int, paths: Sequence[str] = (), session_id: int = 0
    ) -> None:
        """Adds a write or a denial to the audit log. `paths` are those of the results."""
        policy = self._policy
        if (log := policy.access.audit_log) is not None:
            auditing.record(
                log, self.actor, policy.settings.prefix, request, code, zxid, paths, session_id
            )

    @property
    def actor(self) -> Actor:
        """The client, as the logs describe it."""
        actor, default = actor_of(auditing.API, self._peer, self.principal), self._policy.default
        if self._sasl_user and self.principal in (None, default, self._sasl_user):
            return (*actor[:2], self._sasl_user.user, "sasl")
        if self.principal is not None and self.principal is default:
            return (*actor[:3], "none")
        return actor


# ---- logins -------------------------------------------------------------------------------------
# Verifies the passwords of ZooKeeper clients, and remembers correct ones.
#
# When a member fails, all its clients log in elsewhere at once. With a bcrypt check for each, their
# sessions would expire while they wait.


_OPERATION: Final = "addAuth"
_CACHE_SIZE: Final = 10_000


class Logins:
    """The logins of one member's ZooKeeper port."""

    def __init__(self, access: AccessApi) -> None:
        self._access = access
        self._key = secrets.token_bytes(32)
        self._verified: dict[bytes, Principal] = {}
        """Successful logins, by a keyed hash of the name and password."""
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._guessers: dict[tuple[str, str], None] = {}
        """The address and user of attempts that have not succeeded. They cannot use `_verified`,
        whose quick response would let them guess without the delay after failures."""
        self._wrong: dict[bytes, None] = {}
        """The recent attempts that failed (see `_attempt_key`), oldest first."""

    def by_token(self, token: str, peer: str) -> Principal | None:
        """Returns the principal of a long-lived token, or None if there is no such token."""
        principal = self._access.holder_of(token)
        if principal is not None:
            self.audit(principal, peer, OK)
        return principal

    def has_failed(self, name: str, password: str, peer: str) -> bool:
        """Returns whether this host has tried these credentials before, and they are still wrong.
        Sending them again is not another guess."""
        return self._attempt_key(name, password, peer) in self._wrong

    def _attempt_key(self, name: str, password: str, peer: str) -> bytes:
        user = self._access.state.users.get(name)
        attempt = peer.rpartition(":")[0], name, password, user and user.password
        return blake2b(repr(attempt).encode(), key=self._key).digest()

    async def by_password(self, name: str, password: str, peer: str) -> Principal | None:
        """Returns None if the password is wrong. Raises EtcdError if it cannot be verified."""
        key = blake2b(f"{name}:{password}".encode(), key=self._key).digest()
        attempt = peer.rpartition(":")[0], name
        async with self._locks.setdefault(key, asyncio.Lock()):
            principal = self._verified.get(key)
            if principal and attempt not in self._guessers and self._is_valid(principal):
                self.audit(principal, peer, OK)
                return principal
            if name in self._access.state.users:
                self._guessers[attempt] = None
                if len(self._guessers) > _CACHE_SIZE:
                    self._clear()
            attempt_key = self._attempt_key(name, password, peer)
            principal = await self._verify(name, password, peer)
            if principal is None:
                self._wrong[attempt_key] = None
                if len(self._wrong) > _CACHE_SIZE:
                    del self._wrong[next(iter(self._wrong))]
            else:
                self._guessers.pop(attempt, None)
                if len(self._verified) >= _CACHE_SIZE:
                    self._clear()
                self._verified[key] = principal
            return principal

    def audit(self, principal: Principal, peer: str, result: str) -> None:
        """Records a login that the Authenticate RPC has not recorded."""
        if (log := self._access.audit_log) is not None:
            log.record(LOGIN, actor_of(auditing.API, peer, principal), _OPERATION, result, {})

    def _clear(self) -> None:
        self._verified.clear()
        self._guessers.clear()

    def _is_valid(self, principal: Principal) -> bool:
        try:
            self._access.state.permissions(principal)
        except EtcdError as error:
            detach(error)
            return False
        return True

    async def _verify(self, name: str, password: str, peer: str) -> Principal | None:
        CURRENT.set(AuditedRequest(auditing.API, peer, _OPERATION, LOGIN))
        try:
            token = await self._access.log_in(
                name, password, CallerInfo({}, peer, None, is_counted=True)
            )
        except EtcdError as error:
            if error not in (AUTH_FAILED, NO_PASSWORD_USER):
                raise
            detach(error)
            return None
        finally:
            CURRENT.set(None)
        caller = CallerInfo({"token": token}, peer, None)
        principal = await self._access.authenticate_call(caller)
        # A JWT would become invalid with any change to any user. A login lasts until this user's
        # password changes.
        return principal and Principal(AuthMethod.LOGIN, principal.user, principal.at)
