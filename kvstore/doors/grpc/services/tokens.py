"""The Tokens service: long-lived tokens for applications that cannot log in repeatedly."""

from __future__ import annotations

import msgpack

from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.service import Service, answers
from kvstore.model.names import Invalid
from kvstore.pb import tokens_pb2 as pb
from kvstore.security.tokens import digest_of, new_secret
from kvstore.store.node.users import Change

__all__ = ("TokenService",)


class TokenService(Service):
    """Implements kvstore.auth.v1.Tokens."""

    path = "/kvstore.auth.v1.Tokens/"

    @answers("Create")
    async def create(self, request: pb.CreateTokenRequest, call: Call) -> pb.CreateTokenResponse:
        """Creates a token. The secret is returned only once, because the cluster stores only its
        hash."""
        if not request.name:
            raise Invalid("the token name is required")
        secret = new_secret()
        packed = msgpack.packb([request.name, request.user or request.name, digest_of(secret)])
        await self._node.users.change(Change.TOKEN_CREATE, packed, call.asker)
        return pb.CreateTokenResponse(secret=secret)

    @answers("Revoke")
    async def revoke(self, request: pb.RevokeTokenRequest, call: Call) -> bytes:
        """Revokes a token."""
        await self._node.users.change(Change.TOKEN_REVOKE, msgpack.packb(request.name), call.asker)
        return b""

    @answers("List")
    async def list(self, _request: pb.ListTokensRequest, _call: Call) -> pb.ListTokensResponse:
        """Lists the names and users of all tokens, without their secrets."""
        tokens = sorted(self._node.users.state.tokens.values())
        return pb.ListTokensResponse(tokens=[pb.Token(name=it.name, user=it.user) for it in tokens])
