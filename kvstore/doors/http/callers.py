"""Authenticates HTTP requests by token, password or client certificate.

Clients send their password with every heartbeat, and verifying it takes a thousand times as long as
the heartbeat itself, so the resulting token is cached. The cache stores only a hash of the
password, keyed with a per-process secret. Changing a password invalidates its tokens.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import secrets
from collections import OrderedDict
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from aiohttp import web

from kvstore.doors.grpc.gateway_calls import Caller, Calls
from kvstore.doors.grpc.http2.peer import peer_name
from kvstore.doors.grpc.identities import Identities
from kvstore.errors import AUTH_FAILED, INVALID_AUTH_TOKEN, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.registry.rights import ASKER
from kvstore.security.settings import certificate_user
from kvstore.store.node.users import Rights

__all__ = (
    "Callers",
    "Logins",
)


class Callers:
    """Identifies the HTTP clients of one member."""

    def __init__(self, identities: Identities) -> None:
        self._identities = identities

    @property
    def matter(self) -> bool:
        """Whether authentication is enabled."""
        return self._identities.auth.enabled

    def caller(self, request: web.Request, token: str = "") -> Caller:
        """Returns the caller info for making in-process gRPC calls on the client's behalf, with an
        optional login `token`."""
        metadata: Mapping[str, str | bytes] = {"authorization": token} if token else {}
        transport = request.transport
        if transport is None:
            return Caller(metadata, "", None)
        return Caller(metadata, peer_name(transport), None, certificate_user(transport))

    async def enter(self, request: web.Request, token: str = "") -> Rights | None:
        """Authenticates the client and sets it as the principal of the current task.

        Returns its permissions, like `rights`. Raises INVALID_AUTH_TOKEN for an invalid token, or
        UNAVAILABLE if this member cannot verify it.
        """
        asker = await self._identities.wait(self.caller(request, token))
        if asker is not ASKER.get():  # a modified context costs about 500 bytes per waiting request
            ASKER.set(asker)
        return self.rights()

    def know(self) -> None:
        """Raises if authentication is enabled and the client is not authenticated."""
        rights = self.rights()
        if rights is not None:
            rights.identify()

    def rights(self) -> Rights | None:
        """Returns the client's current permissions, or None if it is unrestricted.

        Permissions can change while a request waits, so call this just before building the
        response.
        """
        auth = self._identities.auth
        return auth.rights(ASKER.get()) if auth.enabled else None


_AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
_KEPT_MAX: Final = 10_000
"""Capacity of the login cache."""


class _Login:
    """The cached token for one user name and password."""

    __slots__ = ("lock", "token")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.token = ""


class Logins:
    """Handles the Authorization header and caches password logins."""

    def __init__(self, callers: Callers, calls: Calls) -> None:
        """`calls` is used to invoke etcd's Authenticate RPC."""
        self._callers = callers
        self._calls = calls
        self._secret = secrets.token_bytes(32)
        self._known: OrderedDict[bytes, _Login] = OrderedDict()

    async def enter(self, request: web.Request) -> Rights | None:
        """Authenticates the request, sets the current task's principal and returns its permissions.

        Raises INVALID_AUTH_TOKEN or AUTH_FAILED if valid credentials are required and missing.
        """
        await self.token(request)
        return self._callers.rights()

    async def token(self, request: web.Request, beside: str = "") -> str:
        """Authenticates like `enter` and returns the token used, or "" if none was needed.

        `beside` is a token from another source, used if the Authorization header has none.
        """
        kind, _, told = request.headers.get("Authorization", "").partition(" ")
        if kind.lower() == "basic" and self._callers.matter:
            return await self._enter_by_password(request, told)
        # Clients of etcd's JSON API send the token without a scheme.
        token = told.strip() if kind.lower() == "bearer" else "" if told else kind or beside
        rights = await self._callers.enter(request, token)
        if rights is not None and not rights.somebody:
            raise INVALID_AUTH_TOKEN
        return token

    async def _enter_by_password(self, request: web.Request, told: str) -> str:
        name, password = _name_and_password(told)
        key = blake2b(f"{name}\0{password}".encode(), key=self._secret).digest()
        login = self._known.setdefault(key, _Login())
        self._known.move_to_end(key)
        if len(self._known) > _KEPT_MAX:
            self._known.popitem(last=False)
        try:
            if not await self._enters(request, login.token):
                # Concurrent requests with the same credentials share one login.
                async with login.lock:
                    if not await self._enters(request, login.token):
                        login.token = await self._new_token(request, name, password)
        finally:
            if not login.token:
                self._known.pop(key, None)
        return login.token

    async def _new_token(self, request: web.Request, name: str, password: str) -> str:
        if await self._enters(request, password):
            return password  # the password is a long-lived token
        token = await self.log_in(name, password, self._callers.caller(request))
        await self._callers.enter(request, token)
        return token

    async def log_in(self, name: str, password: str, caller: Caller) -> str:
        """Returns a new token for a user. Raises AUTH_FAILED for a wrong password."""
        request = rpc_pb2.AuthenticateRequest(name=name, password=password)
        return str((await self._calls.call(_AUTHENTICATE, request, caller)).token)

    async def _enters(self, request: web.Request, token: str) -> bool:
        """Authenticates with `token` and returns whether it is valid."""
        if not token:
            return False
        try:
            await self._callers.enter(request, token)
        except EtcdError as error:
            if error != INVALID_AUTH_TOKEN:
                raise
            detach(error)
            return False
        return True


def _name_and_password(told: str) -> tuple[str, str]:
    """Decodes the user name and password of `Authorization: Basic`."""
    try:
        text = base64.b64decode(told.strip(), validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        raise AUTH_FAILED from None
    name, _, password = text.partition(":")
    return name, password
