"""A server with a fixed set of users, and clients for each.

root is an administrator. ro, wo and rw have read, write and read-write permission under "a/". no
has no role. Lease 11 holds "a/l", lease 12 holds "b/l", and lease 13 is empty.
"""

from __future__ import annotations

from typing import Any

import grpc

from kvstore.pb import auth_pb2, rpc_pb2, tokens_pb2
from tests.support import token_kinds
from tests.unit.frontends.grpc.client import Client

__all__ = ("READ", "READ_WRITE", "WRITE", "World", "outcome")

READ, WRITE, READ_WRITE = range(3)


def outcome(call: Any, *arguments: Any, **fields: Any) -> str:
    """Returns "OK", or the numeric status code and the message without the "etcdserver: "
    prefix."""
    try:
        call(*arguments, **fields)
    except grpc.RpcError as error:
        text = error.details() or ""
        return f"{error.code().value[0]} {text.removeprefix('etcdserver: ')}"
    return "OK"


class World:
    """The users of one server."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self.anonymous = Client(channel)
        self.clients: dict[str, Client] = {}
        self._signed: list[tuple[Client, str, str | None]] = []
        root = self.root = self.anonymous
        self.add("root")
        self.auth("UserGrantRole", user="root", role="root")
        for name, kind in (("ro", READ), ("wo", WRITE), ("rw", READ_WRITE)):
            self.add(name, name, (kind, b"a/", b"a0"))
        self.add("no")
        for lease, key in ((11, b"a/l"), (12, b"b/l"), (13, b"")):
            root.grant(600, lease)
            if key:
                root.put(key, lease=lease)
        root.put(b"a/1", b"1")
        root.put(b"b", b"2")
        self.auth("AuthEnable")
        self.root = self.with_token(self.token("root"))
        for name in ("root", "ro", "wo", "rw", "no"):
            self.clients[name] = self.log_in(name)
        self.root = self.clients["root"]

    def __getitem__(self, name: str) -> Client:
        """Returns a user's client. "" is the anonymous client."""
        return self.clients[name] if name else self.anonymous

    def auth(self, name: str, /, client: Client | None = None, **fields: Any) -> Any:
        """Calls the Auth service, as root by default."""
        short = name if name.startswith("Auth") else f"Auth{name}"
        request = getattr(rpc_pb2, f"{short}Request")(**fields)
        response = getattr(rpc_pb2, f"{short}Response")
        result = (client or self.root).unary(f"/etcdserverpb.Auth/{name}", request, response)
        if not name.endswith(("Authenticate", "Get", "List", "Status")):
            self._renew_signed_tokens()
        return result

    def add(self, user: str, role: str = "", *permissions: tuple[int, bytes, bytes]) -> None:
        """Adds a user whose password is its name, optionally with a new role that has these
        permissions."""
        self.auth("UserAdd", name=user, password=user)
        if role:
            self.auth("RoleAdd", name=role)
            for permission in permissions:
                self.allow(role, *permission)
            self.auth("UserGrantRole", user=user, role=role)

    def allow(self, role: str, kind: int, key: bytes, range_end: bytes = b"") -> None:
        """Grants a permission to a role."""
        perm = auth_pb2.Permission(permType=kind, key=key, range_end=range_end)
        self.auth("RoleGrantPermission", name=role, perm=perm)

    def token(self, user: str, password: str | None = None) -> str:
        """Logs in and returns the token."""
        word = user if password is None else password
        return str(self.auth("Authenticate", self.anonymous, name=user, password=word).token)

    def log_in(self, user: str, password: str | None = None) -> Client:
        """Returns a client logged in as `user`, with the kind of token under test."""
        token = self.token(user, password)
        if token_kinds.KIND == "long-lived":
            request = token_kinds.create_request(user)
            response = self.root.unary(token_kinds.CREATE, request, tokens_pb2.CreateTokenResponse)
            token = response.secret
        client = self.with_token(token)
        if token_kinds.KIND == "jwt":
            self._signed.append((client, user, password))
        return client

    def _renew_signed_tokens(self) -> None:
        """Logs in again, as clients do when a change has outdated their JWTs."""
        for client, user, password in list(self._signed):
            try:
                client.metadata = [("token", self.token(user, password))]
            except grpc.RpcError:
                self._signed.remove((client, user, password))

    def with_token(self, token: str, name: str = "token") -> Client:
        """Returns a client that sends `token`."""
        return Client(self.channel, [(name, token)])
