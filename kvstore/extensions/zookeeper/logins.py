"""Verifies the passwords of ZooKeeper clients, and remembers correct ones.

When a member fails, all its clients log in elsewhere at once. With a bcrypt check for each, their
sessions would expire while they wait.
"""

from __future__ import annotations

import asyncio
import secrets
from hashlib import blake2b
from typing import Final
from weakref import WeakValueDictionary

from kvstore.base.audit_events import OK
from kvstore.base.audit_notes import CURRENT, AuditedRequest
from kvstore.errors import AUTH_FAILED, NO_PASSWORD_USER, EtcdError, detach
from kvstore.extensions.audit.rpcs import actor_of
from kvstore.extensions.audit.settings import LOGIN
from kvstore.extensions.zookeeper.auditing import API
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.pb import rpc_pb2
from kvstore.security.tokens import digest_of
from kvstore.store.node.users import AuthMethod, Principal

__all__ = ("Logins",)

_AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
_OPERATION: Final = "addAuth"
_CACHE_SIZE: Final = 10_000


class Logins:
    """The logins of one member's ZooKeeper port."""

    def __init__(self, api: GrpcApi) -> None:
        self._authenticator = api.authenticator
        self._calls = InProcessCalls(api.table)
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
        record = self._authenticator.auth.token_of(digest_of(token))
        if record is None:
            return None
        principal = Principal(AuthMethod.TOKEN, record.user, record.fingerprint)
        self.audit(principal, peer, OK)
        return principal

    def has_failed(self, name: str, password: str, peer: str) -> bool:
        """Returns whether this host has tried these credentials before, and they are still wrong.
        Sending them again is not another guess."""
        return self._attempt_key(name, password, peer) in self._wrong

    def _attempt_key(self, name: str, password: str, peer: str) -> bytes:
        user = self._authenticator.auth.users.get(name)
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
            if name in self._authenticator.auth.users:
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
        if (log := self._authenticator.audit_log) is not None:
            log.record(LOGIN, actor_of(API, peer, principal), _OPERATION, result, {})

    def _clear(self) -> None:
        self._verified.clear()
        self._guessers.clear()

    def _is_valid(self, principal: Principal) -> bool:
        try:
            self._authenticator.auth.permissions(principal)
        except EtcdError as error:
            detach(error)
            return False
        return True

    async def _verify(self, name: str, password: str, peer: str) -> Principal | None:
        CURRENT.set(AuditedRequest(API, peer, _OPERATION, LOGIN))
        request = rpc_pb2.AuthenticateRequest(name=name, password=password)
        try:
            response = await self._calls.call(_AUTHENTICATE, request, CallerInfo({}, peer, None))
        except EtcdError as error:
            if error not in (AUTH_FAILED, NO_PASSWORD_USER):
                raise
            detach(error)
            return None
        finally:
            CURRENT.set(None)
        caller = CallerInfo({"token": response.token}, peer, None)
        principal = await self._authenticator.wait(caller)
        # A JWT would become invalid with any change to any user. A login lasts until this user's
        # password changes.
        return principal and Principal(AuthMethod.LOGIN, principal.user, principal.at)
