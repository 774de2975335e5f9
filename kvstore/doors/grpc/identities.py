"""Finds out who calls, from the token or the certificate of a call.

If a token is not known here, it may belong to a login that this member has not applied yet, which
its index tells. The member then catches up with the cluster once, and looks again.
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
"""How many names in certificates, and how many signed tokens, are remembered."""


class Source(Protocol):
    """A call or a stream, as far as it tells who has opened it. Transports that know the name in a
    client's certificate also have `certificate_user`."""

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        """The metadata that the client has sent."""


class Ahead(Exception):  # noqa: N818 - no error: it is to be waited for
    """The token belongs to a login that is not applied here yet."""


def _token_in(metadata: Mapping[str, str | bytes]) -> str | None:
    found = metadata.get("token")
    if found is None:
        found = metadata.get("authorization")
    return found.removeprefix(_BEARER) if isinstance(found, str) else None


def carries_token(metadata: Mapping[str, str | bytes]) -> bool:
    """Whether a call has a token."""
    return "token" in metadata or "authorization" in metadata


class Identities:
    """What one member knows about its callers."""

    def __init__(self, node: Node, config: LoginConfig) -> None:
        self._node = node
        self._users = node.users
        self._staleness = node.duties.staleness
        self.auth: AuthState = node.users.state
        """The users as of what is applied here."""
        self.followers: list[Callable[[], None]] = []
        """Called when `auth` is another object, before anybody hears of later changes."""
        self.signed = signed_tokens(config)
        self._tokens: Tokens[Asker] = Tokens(config.token_ttl_s or 300.0, node.clock)
        self._from_before = self._users.last_index
        """Logins up to this index were made before this member started, so their
        tokens are not valid."""
        self._last: tuple[Mapping[str, str | bytes], Kept[Asker]] | None = None
        """The metadata and the token of the last call. The server shares one mapping among calls
        with the same headers, and most calls are like the one before."""
        self._certificates: dict[str, Asker] = {}
        self._read: dict[str, tuple[Asker, float]] = {}
        """Signed tokens that were valid, and until when they are."""
        self._users.follow(self._told)

    async def begin(self) -> None:
        """Called once, before the first client comes. Logins that were applied elsewhere while this
        member was down do not count as new either.

        Without a quorum only the logins in its own log count as old.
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
        """The user who calls. None if the call does not say. Raises
        INVALID_AUTH_TOKEN, Ahead, or UNAVAILABLE on a learner whose users are too old."""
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
        """Raises if a caller has to say who it is and does not."""
        if not self.auth.enabled:
            return
        try:
            asker = self.find(source)
        except Ahead:  # the call itself waits for that login
            return
        rights = self.auth.rights(asker)
        if rights is not None:
            rights.identify()

    def _certified(self, source: Source) -> Asker | None:
        # A gateway calls with a certificate of its own, which names none of its clients.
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
        """The user of a token that was made to last, or of a signed one."""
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
        """Like `find`, but waits for a login that is not applied here yet.

        Such a login has been applied elsewhere, or its token would not have been given out. So once
        this member is as new as the cluster is now, the login is here, or it never existed.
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
