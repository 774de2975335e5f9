"""Authenticates HTTP requests by token, password or client certificate.

Clients send their password with every heartbeat, and verifying it takes far longer than the
heartbeat itself, so the resulting token is cached. The cache stores only a hash of the password,
keyed with a per-process secret. Changing a password invalidates its tokens.
"""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import Mapping
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from kvstore.base.bounded_cache import BoundedCache
from kvstore.errors import (
    AUTH_FAILED,
    AUTH_OLD_REVISION,
    INVALID_AUTH_TOKEN,
    Code,
    EtcdError,
    detach,
)
from kvstore.frontends.grpc.authentication import Authenticator, LoginNotAppliedError
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import rpc_pb2
from kvstore.registry.authorization import PRINCIPAL
from kvstore.security.tokens import index_of
from kvstore.store.member.users import Principal, UserPermissions

if TYPE_CHECKING:  # every member imports this module at startup
    from kvstore.frontends.http.request import Request

TOKEN_ERRORS: Final = (INVALID_AUTH_TOKEN, AUTH_OLD_REVISION)
"""The errors after which a client needs a new token."""


def needs_login(error: EtcdError) -> bool:
    """Returns whether an error calls for status 401 and a challenge."""
    return error.code is Code.UNAUTHENTICATED or error == AUTH_FAILED or error in TOKEN_ERRORS


class _Verified:
    """A credential that has just identified the principal of the current task."""

    def __init__(
        self,
        authenticator: Authenticator,
        caller: CallerInfo,
        acl: bool,
        permissions: UserPermissions | None,
    ) -> None:
        self._authenticator, self._caller, self._auth = authenticator, caller, authenticator.auth
        self._acl, self.permissions = acl, permissions
        self.principal: Principal | None = PRINCIPAL.get()
        is_checked = self._auth.enabled or self.principal is not None
        # A simple token expires when it is idle, even if it stands for a long-lived one.
        is_simple = index_of(str(caller.metadata.get("authorization", ""))) is not None
        self._can_expire = is_checked and (is_simple or authenticator.can_expire(self.principal))

    def is_valid(self) -> bool:
        """Returns whether it still does, and no user, role or token has changed."""
        if self._authenticator.auth is not self._auth:
            return False
        if not self._can_expire:
            return not self._authenticator.is_stale
        find = self._authenticator.find_with_acl if self._acl else self._authenticator.find
        try:
            found = find(self._caller)
        except EtcdError as error:
            detach(error)
            return False
        except LoginNotAppliedError:
            return False
        return (found and found.packed) == (self.principal and self.principal.packed)


class HttpAuthenticator:
    """Identifies the HTTP clients of one member."""

    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self.local_token = authenticator.local_token
        self._verified: BoundedCache[object, _Verified] = BoundedCache(_CACHE_SIZE)
        authenticator.subscribers.append(self._verified.clear)

    @property
    def enabled(self) -> bool:
        """Whether authentication is enabled."""
        return self._authenticator.auth.enabled

    def caller(self, request: Request, token: str = "") -> CallerInfo:
        """Returns the caller info for making in-process gRPC calls on the client's behalf, with an
        optional login `token`. They do not count as further requests."""
        metadata: Mapping[str, str | bytes] = {"authorization": token} if token else {}
        channel = request.channel
        return CallerInfo(metadata, channel.client, None, channel.user, is_counted=True)

    async def authenticate(
        self, request: Request, token: str = "", *, acl: bool = False
    ) -> UserPermissions | None:
        """Authenticates the client and sets it as the principal of the current task.

        Returns its permissions, like `permissions`. Raises one of `TOKEN_ERRORS` for an invalid
        token, or UNAVAILABLE if this member cannot verify it. Call it again after a long wait,
        during which the token may have expired. With `acl`, ACL tokens are accepted too.
        """
        user = request.channel.user
        verified = self._verified.get(key := (token, user, acl))
        if verified is None or not verified.is_valid():
            request.is_authorized = None
            caller = CallerInfo({"authorization": token} if token else {}, "", None, user)
            identifies = bool(token) or user is not None or self.enabled
            PRINCIPAL.set(await self._authenticator.wait(caller, acl=acl) if identifies else None)
            verified = _Verified(self._authenticator, caller, acl, self.permissions())
            if verified.principal is not None or not token:
                self._verified.put(key, verified)
        elif verified.principal is not PRINCIPAL.get():  # a modified context takes 500 bytes
            PRINCIPAL.set(verified.principal)
        request.is_authorized = verified.is_valid
        return verified.permissions

    def permissions(self) -> UserPermissions | None:
        """Returns the client's current permissions, or None if it is unrestricted.

        Permissions can change while a request waits, so call this just before building the
        response. Raises EtcdError if the credential is no longer valid.
        """
        auth = self._authenticator.auth
        permissions = auth.permissions(PRINCIPAL.get()) if auth.enabled else None
        if permissions is not None and not permissions.valid:
            raise permissions.error
        return permissions


_AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
_CACHE_SIZE: Final = 10_000
"""Capacity of the caches of logins and of verified tokens."""


class _CachedLogin:
    """The cached token for one user name and password."""

    __slots__ = ("lock", "token")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.token = ""


class LoginCache:
    """Handles the Authorization header and caches password logins, because bcrypt is slow."""

    def __init__(self, authenticator: HttpAuthenticator, calls: InProcessCalls) -> None:
        """`calls` is used to invoke etcd's Authenticate RPC."""
        self._authenticator = authenticator
        self._calls = calls
        self._secret = secrets.token_bytes(32)
        self._cache: BoundedCache[bytes, _CachedLogin] = BoundedCache(_CACHE_SIZE)

    async def token(self, request: Request, fallback_token: str = "") -> str:
        """Sets the current task's principal, and returns the token used, or "" if none was needed.

        `fallback_token` is a token from another source, used if the Authorization header has none.
        Raises INVALID_AUTH_TOKEN or AUTH_FAILED if valid credentials are required and missing.
        """
        kind, _, credentials = request.headers.get("Authorization", "").partition(" ")
        if kind.lower() == "basic" and self._authenticator.enabled:
            return await self._authenticate_basic(request, credentials)
        # Clients of etcd's JSON API send the token without a scheme.
        token = (
            credentials.strip()
            if kind.lower() == "bearer"
            else ""
            if credentials
            else kind or fallback_token
        )
        permissions = await self._authenticator.authenticate(request, token)
        if permissions is not None and not permissions.authenticated:
            raise INVALID_AUTH_TOKEN
        return token

    async def _authenticate_basic(self, request: Request, credentials: str) -> str:
        name, password = _name_and_password(credentials)
        key = blake2b(f"{name}\0{password}".encode(), key=self._secret).digest()
        login = self._cache.get(key) or _CachedLogin()
        self._cache.put(key, login)
        try:
            if not await self._try_token(request, login.token):
                # Concurrent requests with the same credentials share one login.
                await login.lock.acquire()
                try:
                    if not await self._try_token(request, login.token):
                        login.token = await self._new_token(request, name, password)
                finally:
                    login.lock.release()
        finally:
            if not login.token:
                self._cache.drop(key)
        return login.token

    async def _new_token(self, request: Request, name: str, password: str) -> str:
        if await self._try_token(request, password):
            return password  # the password is a long-lived token
        token = await self.log_in(name, password, self._authenticator.caller(request))
        token = self._authenticator.local_token(token)
        await self._authenticator.authenticate(request, token)
        return token

    async def log_in(self, name: str, password: str, caller: CallerInfo) -> str:
        """Returns a new token for a user. Raises AUTH_FAILED for a wrong password."""
        request = rpc_pb2.AuthenticateRequest(name=name, password=password)
        return str((await self._calls.call(_AUTHENTICATE, request, caller)).token)

    async def _try_token(self, request: Request, token: str) -> bool:
        """Authenticates with `token` and returns whether it is valid."""
        if not token:
            return False
        try:
            await self._authenticator.authenticate(request, token)
        except EtcdError as error:
            if error not in TOKEN_ERRORS:
                raise
            detach(error)
            return False
        return True


def _name_and_password(credentials: str) -> tuple[str, str]:
    """Decodes the user name and password of `Authorization: Basic`."""
    try:
        text = base64.b64decode(credentials.strip(), validate=True).decode()
    except ValueError:
        raise AUTH_FAILED from None
    name, _, password = text.partition(":")
    return name, password
