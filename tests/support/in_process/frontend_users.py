"""Creates users on in-process members through etcd's Auth API, for HTTP front end tests."""

from __future__ import annotations

from typing import Any

from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import auth_pb2, rpc_pb2, tokens_pb2
from tests.support import token_kinds
from tests.support.in_process.frontends import Frontends

__all__ = ("Users",)


class Users:
    """Client of etcd's Auth service, acting as root once auth is enabled. Passwords equal user
    names."""

    def __init__(self, frontends: Frontends) -> None:
        api = next(iter(frontends.apis.values()))
        self._calls = InProcessCalls(api.table)
        self._root = ""

    async def __call__(self, name: str, /, **fields: Any) -> Any:
        short = name if name.startswith("Auth") else f"Auth{name}"
        request = getattr(rpc_pb2, f"{short}Request")(**fields).SerializeToString()
        response = await self._call(f"/etcdserverpb.Auth/{name}", request)
        return getattr(rpc_pb2, f"{short}Response").FromString(response)

    async def _call(self, path: str, request: bytes) -> bytes:
        metadata = {"authorization": self._root} if self._root else {}
        return await self._calls.call_raw(path, request, CallerInfo(metadata, "", None))

    async def add(self, user: str, *prefixes: bytes) -> None:
        """Adds a user with read and write permission on the given prefixes."""
        await self("UserAdd", name=user, password=user)
        await self("RoleAdd", name=user)
        for prefix in prefixes:
            perm = auth_pb2.Permission(permType=2, key=prefix, range_end=prefix[:-1] + b"0")
            await self("RoleGrantPermission", name=user, perm=perm)
        await self("UserGrantRole", user=user, role=user)

    async def enable(self) -> None:
        """Creates the root user and enables authentication."""
        await self.add("root")
        await self("AuthEnable")
        self._root = await self.log_in("root")

    async def token(self, user: str, kind: str = token_kinds.KIND) -> str:
        """Returns a token of the kind under test."""
        if kind != "long-lived":
            return await self.log_in(user)
        request = token_kinds.create_request(user).SerializeToString()
        response = await self._call(token_kinds.CREATE, request)
        return str(tokens_pb2.CreateTokenResponse.FromString(response).secret)

    async def log_in(self, user: str) -> str:
        token: str = (await self("Authenticate", name=user, password=user)).token
        return token

    async def long_lived_token(self, user: str) -> str:
        """Creates a long-lived token, as opposed to a login token."""
        request = tokens_pb2.CreateTokenRequest(name=user).SerializeToString()
        response = await self._call("/kvstore.auth.v1.Tokens/Create", request)
        secret: str = tokens_pb2.CreateTokenResponse.FromString(response).secret
        return secret

    async def revoke_token(self, name: str) -> None:
        request = tokens_pb2.RevokeTokenRequest(name=name).SerializeToString()
        await self._call("/kvstore.auth.v1.Tokens/Revoke", request)
