"""Creates users on in-process members through etcd's Auth API, for HTTP front end tests."""

from __future__ import annotations

from typing import Any

from kvstore.doors.grpc.gateway_calls import Caller, Calls
from kvstore.pb import auth_pb2, rpc_pb2, tokens_pb2
from tests.support.doors import Doors

__all__ = ("Users",)


class Users:
    """Client of etcd's Auth service, acting as root once auth is enabled. Passwords equal user
    names."""

    def __init__(self, opened: Doors) -> None:
        api = next(iter(opened.apis.values()))
        self._calls = Calls(api.table)
        self._root = ""

    async def __call__(self, name: str, /, **fields: Any) -> Any:
        short = name if name.startswith("Auth") else f"Auth{name}"
        request = getattr(rpc_pb2, f"{short}Request")(**fields).SerializeToString()
        answer = await self._ask(f"/etcdserverpb.Auth/{name}", request)
        return getattr(rpc_pb2, f"{short}Response").FromString(answer)

    async def _ask(self, path: str, request: bytes) -> bytes:
        metadata = {"authorization": self._root} if self._root else {}
        return await self._calls.ask(path, request, Caller(metadata, "", None))

    async def add(self, user: str, *folders: bytes) -> None:
        """Adds a user with read and write permission on the given prefixes."""
        await self("UserAdd", name=user, password=user)
        await self("RoleAdd", name=user)
        for folder in folders:
            perm = auth_pb2.Permission(permType=2, key=folder, range_end=folder[:-1] + b"0")
            await self("RoleGrantPermission", name=user, perm=perm)
        await self("UserGrantRole", user=user, role=user)

    async def enable(self) -> None:
        """Creates the root user and enables authentication."""
        await self.add("root")
        await self("AuthEnable")
        self._root = await self.token("root")

    async def token(self, user: str) -> str:
        token: str = (await self("Authenticate", name=user, password=user)).token
        return token

    async def lasting_token(self, user: str) -> str:
        """Creates a long-lived token, as opposed to a login token."""
        request = tokens_pb2.CreateTokenRequest(name=user).SerializeToString()
        answer = await self._ask("/kvstore.auth.v1.Tokens/Create", request)
        secret: str = tokens_pb2.CreateTokenResponse.FromString(answer).secret
        return secret
