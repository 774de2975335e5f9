"""Authenticates callers by token or client certificate.

A token includes the log index of its login. If this member has not applied that index yet, it
catches up with the cluster once and looks the token up again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

from kvstore.errors import INVALID_AUTH_TOKEN, EtcdError, detach
from kvstore.security.settings import LoginConfig
from kvstore.security.signed_tokens import signed_tokens
from kvstore.security.tokens import Kept, Tokens, digest_of, index_of
from kvstore.store.node.node import Node
from kvstore.store.node.users import Asker, AuthState, Login, Proof

__all__ = ("Ahead", "Identities", "Source", "carries_token")

_BEARER: Final = "Bearer "
_KEPT_MAX: Final = 10_000
"""Capacity of the caches of certificate names and of signed tokens."""


class Source(Protocol):
    """A call or stream that carries credentials. Transports that support client certificates also
    provide `certificate_user`."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request metadata."""


class Ahead(Exception):  # noqa: N818 - no error: it is to be waited for
    """The token belongs to a login that this member has not applied yet."""


def _token_in(metadata: Mapping[str, str | bytes]) -> str | None:
    found = metadata.get("token")
    if found is None:
        found = metadata.get("authorization")
    return found.removeprefix(_BEARER) if isinstance(found, str) else None


def carries_token(metadata: Mapping[str, str | bytes]) -> bool:
    """Returns whether the metadata includes a token."""
    return "token" in metadata or "authorization" in metadata


class Identities:
    """Authenticates the callers of one member."""

    def __init__(self, node: Node, config: LoginConfig) -> None:
        self._node = node
        self._users = node.users
        self._staleness = node.duties.staleness
        self.auth: AuthState = node.users.state
        """The authentication state as of the last applied entry."""
        self.followers: list[Callable[[], None]] = []
        """Callbacks that run when `auth` is replaced, before any later change is delivered to
        clients."""
        self.signed = signed_tokens(config)
        self._tokens: Tokens[Asker] = Tokens(config.token_ttl_s or 300.0, node.clock)
        self._from_before = self._users.last_index
        """Logins up to this index predate this member's start, so their tokens are invalid."""
        self._last: tuple[Mapping[str, str | bytes], Kept[Asker]] | None = None
        """The metadata and token of the previous call.

        The server shares one metadata mapping among calls with identical headers, and most calls
        resemble the previous one.
        """
        self._certificates: dict[str, Asker] = {}
        self._read: dict[str, tuple[Asker, float]] = {}
        """Verified signed tokens, with their principals and expiry times."""
        self._users.follow(self._told)

    async def begin(self) -> None:
        """Invalidates logins that the cluster applied while this member was down. Called once,
        before serving clients.

        Without a quorum, only the logins in the local log are invalidated.
        """
        if self.auth.revision == 1:
            return
        try:
            await self._node.linearize()
        except EtcdError as error:
            detach(error)
        else:
            self._from_before = self._users.applied_index
            self._tokens.clear()

    def _told(self, auth: AuthState, logins: Sequence[Login]) -> None:
        for login in logins:
            if login.index > self._from_before:
                holder = Asker(Proof.LOGIN, login.user, login.at)
                self._tokens.add(login.user, login.digest, login.index, holder)
        if auth is not self.auth:
            self.auth = auth
            for follower in self.followers:
                follower()

    def find(self, source: Source) -> Asker | None:
        """Returns the caller's principal, or None if the call has no credentials.

        Raises INVALID_AUTH_TOKEN, Ahead, or UNAVAILABLE on a learner whose authentication data is
        stale.
        """
        if self.auth.enabled and (stale := self._staleness.error) is not None:
            raise stale
        metadata = source.metadata
        last = self._last
        if last is not None and last[0] is metadata and self._tokens.use(last[1]):
            return last[1].holder
        if not carries_token(metadata):
            return self._certified(source)
        token = _token_in(metadata)
        index = index_of(token or "")
        if index is not None and token is not None:
            kept = self._tokens.find(token)
            if kept is not None:
                self._last = metadata, kept
                return kept.holder
            if index > self._users.applied_index:
                raise Ahead
        if not self.auth.enabled:
            return None
        if index is not None or not token:
            raise INVALID_AUTH_TOKEN
        return self._lasting(token)

    def know(self, source: Source) -> None:
        """Raises if authentication is required and the caller has no valid credentials."""
        if not self.auth.enabled:
            return
        try:
            asker = self.find(source)
        except Ahead:  # the call itself waits for the login to be applied
            return
        rights = self.auth.rights(asker)
        if rights is not None:
            rights.identify()

    def _certified(self, source: Source) -> Asker | None:
        # A gateway's certificate identifies the gateway, not its clients.
        if getattr(source, "via_gateway", False):
            return None
        name = getattr(source, "certificate_user", None)
        if name is None:
            return None
        found = self._certificates.get(name)
        if found is None:
            if len(self._certificates) >= _KEPT_MAX:
                self._certificates.clear()
            found = self._certificates[name] = Asker(Proof.CERTIFICATE, name)
        return found

    def _lasting(self, token: str) -> Asker:
        """Returns the principal of a long-lived or signed token."""
        known = self.auth.token_of(digest_of(token))
        if known is not None:
            return Asker(Proof.TOKEN, known.user, known.mark)
        if self.signed is None:
            raise INVALID_AUTH_TOKEN
        read = self._read.get(token)
        if read is None or read[1] <= time.time():
            claims = self.signed.read(token)
            if len(self._read) >= _KEPT_MAX:
                self._read.clear()
            read = Asker(Proof.SIGNED, claims.user, claims.revision), claims.expires_s
            self._read[token] = read
        return read[0]

    async def wait(self, source: Source) -> Asker | None:
        """Like `find`, but waits for a login that this member has not applied yet.

        A token is issued only after its login has been applied on some member. After a linearizable
        read barrier, the login is therefore either applied here or never existed.
        """
        try:
            return self.find(source)
        except Ahead:
            await self._node.linearize()
        try:
            return self.find(source)
        except Ahead:
            if self.auth.enabled:
                raise INVALID_AUTH_TOKEN from None
            return None
