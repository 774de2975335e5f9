"""Authenticates callers by token or client certificate.

A token may be newer than this member's state: a login token whose log index is not applied yet, a
JWT with a later auth revision, or an unknown long-lived token. The member then catches up with the
cluster once and looks the token up again (see `kvstore.store.member.users`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Final, Protocol

from kvstore.base.audit_events import Actor, AuditSink
from kvstore.errors import INVALID_AUTH_TOKEN, TOO_MANY_REQUESTS, Code, EtcdError, detach
from kvstore.security.settings import LoginConfig
from kvstore.security.signed_tokens import signed_tokens
from kvstore.security.tokens import (
    SECRET_PREFIX,
    TokenRecord,
    Tokens,
    digest_of,
    index_of,
    new_letters,
    session_of,
)
from kvstore.store.member.member import Member
from kvstore.store.member.users import (
    ANONYMOUS_ALIAS,
    ANONYMOUS_SECRET,
    AuthMethod,
    AuthState,
    Login,
    Principal,
    TokenSecret,
    alias_of,
)

_BEARER: Final = "Bearer "
_CACHE_SIZE: Final = 10_000
"""Capacity of the caches of certificate names and of signed tokens."""
_RENEWAL_WAIT_S: Final = 0.5
"""Leaves a client with the minimum TTL enough time to fail over."""
_UNVERIFIED: Final = EtcdError(
    Code.UNAVAILABLE,
    "kvstore: cannot verify the token, because this member does not know it and cannot catch up "
    "with the cluster: retry, or use another endpoint",
)
_AUTH_METHODS: Final = {
    AuthMethod.MEMBER: "member",
    AuthMethod.CERTIFICATE: "certificate",
    AuthMethod.LOGIN: "password",
    AuthMethod.SIGNED: "jwt",
    AuthMethod.TOKEN: "token",
    AuthMethod.ACL: "acl-token",
}


def actor_of(api: str, peer: str, principal: Principal | None) -> Actor:
    """Describes a client for the audit log."""
    if principal is None:
        return api, peer, "", "none"
    return api, peer, principal.user, _AUTH_METHODS[principal.method]


class CredentialSource(Protocol):
    """A call or stream that carries credentials. Transports that support client certificates also
    provide `certificate_user`."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request metadata."""


class LoginNotAppliedError(Exception):
    """The token may come from a login or change that this member has not applied yet."""


def _token_in(metadata: Mapping[str, str | bytes]) -> str | None:
    value = metadata.get("token")
    if value is None:
        value = metadata.get("authorization")
    return value.removeprefix(_BEARER) if isinstance(value, str) else None


@lru_cache(_CACHE_SIZE)
def _certificate_principal(name: str) -> Principal:
    return Principal(AuthMethod.CERTIFICATE, name)


def carries_token(metadata: Mapping[str, str | bytes]) -> bool:
    """Returns whether the metadata includes a token."""
    return "token" in metadata or "authorization" in metadata


class Authenticator:
    """Authenticates the callers of one member."""

    def __init__(self, member: Member, config: LoginConfig) -> None:
        self._member = member
        self.users = member.users
        self._staleness = member.maintenance.staleness
        self.auth: AuthState = member.users.state
        """The authentication state as of the last applied entry."""
        self.subscribers: list[Callable[[], None]] = []
        """Callbacks that run when `auth` is replaced, before any later change is delivered to
        clients."""
        self.audit_log: AuditSink | None = None
        """The log of what callers do, if it is enabled."""
        self.signed = signed_tokens(config)
        self.token_ttl_s = config.token_ttl_s or 300.0
        """How long a simple token stays valid without use."""
        self._tokens: Tokens[Principal] = Tokens(self.token_ttl_s, member.clock)
        self._stale_index = self.users.last_index
        """Logins up to this index predate this member's start, so their tokens are invalid."""
        self._last: tuple[Mapping[str, str | bytes], TokenRecord[Principal]] | None = None
        """The metadata and token of the previous call.

        The server shares one metadata mapping among calls with identical headers, and most calls
        resemble the previous one.
        """
        self._verified: dict[str, tuple[Principal, float]] = {}
        """Verified signed tokens, with their principals and expiry times."""
        self.users.subscribe(self._on_auth_change)

    async def start(self) -> None:
        """Invalidates logins that the cluster applied while this member was down. Called once,
        before serving clients.

        Without a quorum, only the logins in the local log are invalidated.
        """
        if self.auth.revision == 1:
            return
        try:
            await self._member.linearize()
        except EtcdError as error:
            detach(error)
        else:
            self._stale_index = self.users.applied_index
            self._tokens.clear()

    def admit_login(self, user: str) -> None:
        """Raises TOO_MANY_REQUESTS if the user has the maximum number of valid tokens."""
        if self._tokens.is_full(user):
            raise TOO_MANY_REQUESTS

    async def discard_expired_tokens(self) -> None:
        """Frees the memory of expired login tokens."""
        self._tokens.sweep()

    def _on_auth_change(self, auth: AuthState, logins: Sequence[Login]) -> None:
        for login in logins:
            if login.index > self._stale_index:
                method = AuthMethod.TOKEN if login.is_by_token else AuthMethod.LOGIN
                holder = Principal(method, login.user, login.at, session=login.digest)
                self._tokens.add(login.user, login.digest, login.index, holder)
        if auth.logouts is not self.auth.logouts:
            self._last = None
            for session in auth.logouts.keys() - self.auth.logouts.keys():
                self._tokens.discard(auth.logouts[session].user, session)
            self._verified.clear()
        if auth is not self.auth:
            self.auth = auth
            for subscriber in self.subscribers:
                subscriber()

    def find(self, source: CredentialSource, *, caught_up: bool = False) -> Principal | None:
        """Returns the caller's principal, or None if the call has no credentials.

        Raises INVALID_AUTH_TOKEN, LoginNotAppliedError unless `caught_up`, or UNAVAILABLE on a
        member whose authentication data is stale.
        """
        if self.auth.enabled and (stale := self._staleness.error) is not None:
            raise stale
        metadata = source.metadata
        last = self._last
        if last is not None and last[0] is metadata and self._tokens.refresh(last[1]):
            return last[1].holder
        if not carries_token(metadata):
            return self._from_certificate(source)
        token = _token_in(metadata)
        index = index_of(token or "")
        if index is not None and token is not None:
            entry = self._tokens.find(token)
            if entry is not None and entry.holder.method is AuthMethod.LOGIN:
                self._last = metadata, entry
                return entry.holder
            # The login with a long-lived token ends with that token.
            if entry is not None and self._is_valid(self.auth.secret_used_by(entry.holder)):
                return entry.holder
            if index > self.users.applied_index and not caught_up:
                raise LoginNotAppliedError
        elif token and (principal := self._from_long_lived_token(token, caught_up)) is not None:
            # Even if authentication is disabled here, because it may have just been enabled.
            return principal
        if self.auth.enabled:
            raise INVALID_AUTH_TOKEN
        return None

    def find_with_acl(
        self, source: CredentialSource, *, caught_up: bool = False
    ) -> Principal | None:
        """Like `find`, but also accepts ACL tokens. Only for APIs that enforce their rules."""
        secret = _token_in(source.metadata)
        certified = self.find(source) if secret is None else None
        if certified is not None and certified.user in self.auth.users:
            return certified
        if self.auth.enabled and (stale := self._staleness.error) is not None:
            raise stale
        token = self.auth.acl.get(alias_of(secret) if secret else ANONYMOUS_ALIAS)
        if token is not None and self.auth.acl.is_usable(token, self._member.wall_ms()):
            return Principal(AuthMethod.ACL, token.key, token.created)
        if secret in (None, ANONYMOUS_SECRET):
            return certified
        try:
            return self.find(source, caught_up=caught_up)
        except EtcdError as error:
            if caught_up or token is not None:
                raise
            detach(error)
        raise LoginNotAppliedError  # an ACL token's secret can have any form

    @property
    def is_stale(self) -> bool:
        """Whether this member has been out of date for too long to authorize any caller."""
        return self._staleness.error is not None

    def can_expire(self, principal: Principal | None) -> bool:
        """Returns whether a credential can become invalid although `auth` is not replaced."""
        if principal is not None and principal.method is AuthMethod.ACL:
            return (token := self.auth.acl.get(principal.user)) is None or token.expires_ms > 0
        if principal is not None and principal.method is AuthMethod.TOKEN:
            return (secret := self.auth.secret_used_by(principal)) is None or secret.expires_ms > 0
        return principal is not None and principal.method in (AuthMethod.LOGIN, AuthMethod.SIGNED)

    def authenticate(self, source: CredentialSource) -> None:
        """Raises if authentication is required and the caller has no valid credentials."""
        if not self.auth.enabled:
            return
        try:
            principal = self.find(source)
        except LoginNotAppliedError:  # the call itself waits for the login to be applied
            return
        if (permissions := self.auth.permissions(principal)) is not None:
            permissions.require_authenticated()

    def local_token(self, token: str) -> str:
        """Exchanges the result of a password login for a token that never leaves this member.

        Unlike a JWT, it stays valid when other users change, so that a change does not make all
        clients verify their passwords again.
        """
        if self.signed is None:
            return token
        claims = self.signed.read(token)
        return self.log_in_locally(Principal(AuthMethod.LOGIN, claims.user, claims.revision))

    def log_in_locally(self, verified: Principal) -> str:
        """Returns a simple token that needs no log entry, and that only this member accepts."""
        letters = new_letters()
        digest = digest_of(letters)
        holder = Principal(verified.method, verified.user, verified.at, session=digest)
        self._tokens.add(holder.user, digest, 0, holder)
        return f"{letters}.0"

    def holder_of_session(self, session: bytes) -> Principal | None:
        """Returns the principal of a simple token that this member remembers, or None."""
        return self._tokens.holder_of(session)

    def _from_certificate(self, source: CredentialSource) -> Principal | None:
        # A gateway's certificate identifies the gateway, not its clients.
        if getattr(source, "via_gateway", False):
            return None
        name = getattr(source, "certificate_user", None)
        return None if name is None else _certificate_principal(name)

    def holder_of(self, token: str) -> Principal | None:
        """Returns the principal of a long-lived token, or None if it is unknown or has expired."""
        secret = self.auth.secret_of(digest_of(token))
        if secret is None or not self._is_valid(secret):
            return None
        return Principal(AuthMethod.TOKEN, secret.token.user, secret.fingerprint)

    def _is_valid(self, secret: TokenSecret | None) -> bool:
        """Returns whether the secret of a long-lived token exists and has not expired."""
        return secret is not None and not 0 < secret.expires_ms <= self._member.wall_ms()

    def _from_long_lived_token(self, token: str, caught_up: bool) -> Principal | None:
        """Returns the principal of a long-lived or signed token, or None if it is invalid."""
        if (holder := self.holder_of(token)) is not None:
            return holder
        if token.startswith(SECRET_PREFIX) and not caught_up:
            raise LoginNotAppliedError
        if self.signed is None:
            return None
        verified = self._verified.get(token)
        if verified is None or verified[1] <= time.time():
            session = session_of(token)
            if session.hex() in self.auth.logouts:
                return None
            try:
                claims = self.signed.read(token)
            except EtcdError as error:
                detach(error)
                return None
            if len(self._verified) >= _CACHE_SIZE:
                self._verified.clear()
            holder = Principal(AuthMethod.SIGNED, claims.user, claims.revision, session=session)
            verified = holder, claims.expires_s
            self._verified[token] = verified
        if verified[0].at > self.auth.revision and not caught_up:
            raise LoginNotAppliedError
        return verified[0]

    async def wait(
        self, source: CredentialSource, *, acl: bool = False, is_renewal: bool = False
    ) -> Principal | None:
        """Like `find`, but catches up if the token may be newer than this member's state.

        A token is issued only after its entry has been applied on some member. After a linearizable
        read barrier, that entry is therefore either applied here or never existed. Raises
        UNAVAILABLE without a quorum, so that the client tries another member.

        A renewal does not wait for a stalled member, which needs the principal to have the leader
        keep the lease alive. The client has its token from another member, and can renew there.
        """
        find = self.find_with_acl if acl else self.find
        try:
            return find(source)
        except LoginNotAppliedError:
            pass
        if is_renewal and self.auth.enabled:
            caught_up = await self.users.try_catch_up(_RENEWAL_WAIT_S)
        else:
            caught_up = await self.users.catch_up()
        if not caught_up and self.auth.enabled:
            raise _UNVERIFIED
        return find(source, caught_up=True)
