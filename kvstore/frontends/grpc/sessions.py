"""Starts and ends sessions: the logins of clients that can log out, such as browsers."""

from __future__ import annotations

from typing import Final

from kvstore.errors import INVALID_AUTH_TOKEN, EtcdError, detach
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.security.tokens import digest_of, index_of, new_letters, session_of
from kvstore.store.member.maintenance.wall_clocks import earliest_clock_ms
from kvstore.store.member.member import Member
from kvstore.store.member.users import Principal

_RETENTION_MARGIN_S: Final = 3600
"""How long a logout outlives its token, for members that lag or whose clocks are wrong."""
_EXPIRY_MAX_MS: Final = 2**63 - 1
"""The expiry of a JWT that has none."""


class Sessions:
    """The sessions of one member. Each of them is valid on all members."""

    def __init__(self, member: Member, authenticator: Authenticator) -> None:
        self._member = member
        self._authenticator = authenticator

    async def exchange(self, secret: str, holder: Principal) -> str:
        """Returns a login token that stands for a long-lived token, and can be ended without it.

        Returns the long-lived token itself until all members support sessions.
        """
        if not self._member.users.has_sessions:
            return secret
        self._authenticator.admit_login(holder.user)
        letters = new_letters()
        index = await self._member.users.log_in_with_token(holder, digest_of(letters))
        return f"{letters}.{index}"

    async def end(self, token: str) -> Principal | None:
        """Makes every member reject a login token, and returns its holder.

        Returns None if the token is long-lived or already invalid. Raises EtcdError without a
        quorum, and until all members support sessions.
        """
        session = session_of(token)
        if session is None:
            return None
        holder = await self._holder_of(token)
        if holder is None:
            return None
        expires_ms = min(1000 * (self._expiry_s(token) + _RETENTION_MARGIN_S), _EXPIRY_MAX_MS)
        now_ms = await earliest_clock_ms(self._member)
        await self._member.users.log_out(session, holder.user, int(expires_ms), now_ms)
        return holder

    async def _holder_of(self, token: str) -> Principal | None:
        try:
            return await self._authenticator.wait(CallerInfo({"token": token}, "", None))
        except EtcdError as error:
            if error != INVALID_AUTH_TOKEN:
                raise
            detach(error)
            return None

    def _expiry_s(self, token: str) -> float:
        """Returns the Unix time at which a valid token expires unless it is used again."""
        signed = self._authenticator.signed
        if signed is not None and index_of(token) is None:
            return signed.read(token).expires_s
        return self._member.wall_ms() / 1000 + self._authenticator.token_ttl_s
