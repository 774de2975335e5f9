"""Starts and ends sessions: the logins of clients that can log out, such as browsers."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from kvstore.errors import INVALID_AUTH_TOKEN, Code, EtcdError, detach
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.security.tokens import digest_of, index_of, new_letters, session_of
from kvstore.store.member.maintenance.wall_clocks import earliest_clock_ms
from kvstore.store.member.member import Member
from kvstore.store.member.peer_rpc import MALFORMED_REQUEST
from kvstore.store.member.users import AuthMethod, Principal

_RETENTION_MARGIN_S: Final = 3600
"""How long a logout outlives its token, for members that lag or whose clocks are wrong."""
_EXPIRY_MAX_MS: Final = 2**63 - 1
"""The expiry of a JWT that has none."""
_HOLDER_METHOD: Final = "session_holder"
"""The peer RPC that returns the method, user and `at` of a simple token, or [] if it is unknown."""
_HOLDER_TIMEOUT_S: Final = 2.0


class Sessions:
    """The sessions of one member. Each of them is valid on all members."""

    def __init__(self, member: Member, authenticator: Authenticator) -> None:
        self._member = member
        self._authenticator = authenticator
        member.cluster.register_rpc(_HOLDER_METHOD, self._serve_holder)

    async def exchange(self, secret: str, holder: Principal) -> str:
        """Returns a login token that stands for a long-lived token, and can be ended without it.

        Returns the long-lived token itself until all members support sessions. Without a quorum,
        the login token works only on this member, so that an operator can inspect the outage.
        """
        if not self._member.users.has_sessions:
            return secret
        self._authenticator.admit_login(holder.user)
        letters = new_letters()
        try:
            index = await self._member.users.log_in_with_token(holder, digest_of(letters))
        except EtcdError as error:
            if error.code is not Code.UNAVAILABLE:
                raise
            detach(error)
            return self._authenticator.log_in_locally(holder)
        return f"{letters}.{index}"

    async def end(self, token: str) -> Principal | None:
        """Makes every member reject a login token, and returns its holder.

        Returns None if the token is long-lived or already invalid. Raises EtcdError without a
        quorum, until all members support sessions, and if only a member that does not respond may
        know the token.
        """
        session = session_of(token)
        if not session or session.hex() in self._authenticator.auth.logouts:
            return None
        holder = await self._holder_of(token)
        if holder is None and index_of(token) is not None and self._authenticator.auth.enabled:
            holder = await self._ask_peers(session)
        if holder is None:
            return None
        expires_ms = min(1000 * (self._expiry_s(token) + _RETENTION_MARGIN_S), _EXPIRY_MAX_MS)
        now_ms = await earliest_clock_ms(self._member)
        await self._member.users.log_out(session.hex(), holder.user, int(expires_ms), now_ms)
        return holder

    async def _holder_of(self, token: str) -> Principal | None:
        try:
            return await self._authenticator.wait(CallerInfo({"token": token}, "", None))
        except EtcdError as error:
            if error != INVALID_AUTH_TOKEN:
                raise
            detach(error)
            return None

    async def _ask_peers(self, session: bytes) -> Principal | None:
        """Returns the holder of a simple token that is invalid here. Each member forgets a token
        when it restarts or does not see it for a while, so the others may still accept it."""
        member, peers = self._member, self._member.cluster.remote_members
        responses = await asyncio.gather(
            *(
                member.peer_rpc.try_call(each, _HOLDER_METHOD, session, _HOLDER_TIMEOUT_S)
                for each in peers
            )
        )
        for response in responses:
            match response:
                case [int(method), str(user), int(at)]:
                    return Principal(AuthMethod(method), user, at)
        if None in responses:
            raise EtcdError(
                Code.UNAVAILABLE,
                f"kvstore: member {peers[responses.index(None)]:x} may still accept the token, and "
                "does not respond or runs an earlier version",
            )
        return None

    async def _serve_holder(self, session: Any) -> list[int | str]:
        if type(session) is not bytes:
            raise MALFORMED_REQUEST
        holder = self._authenticator.holder_of_session(session)
        return [] if holder is None else [int(holder.method), holder.user, holder.at]

    def _expiry_s(self, token: str) -> float:
        """Returns the Unix time at which a valid token expires unless it is used again."""
        signed = self._authenticator.signed
        if signed is not None and index_of(token) is None:
            return signed.read(token).expires_s
        return self._member.wall_ms() / 1000 + self._authenticator.token_ttl_s
