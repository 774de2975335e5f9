"""The Tokens service: long-lived tokens for applications that cannot log in repeatedly."""

from __future__ import annotations

import msgpack

from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import tokens_pb2 as pb
from kvstore.security.tokens import digest_of, new_secret
from kvstore.store.node.users import AuthChange


class TokenService(GrpcService):
    """Implements kvstore.auth.v1.Tokens."""

    path = "/kvstore.auth.v1.Tokens/"

    @rpc("Create")
    async def create(self, request: pb.CreateTokenRequest, call: Call) -> pb.CreateTokenResponse:
        """Creates a token. The secret is returned only once, because the cluster stores only its
        hash."""
        if not request.name:
            raise ValidationError("the token name is required")
        secret = new_secret()
        payload = msgpack.packb([request.name, request.user or request.name, digest_of(secret)])
        await self._node.users.change(AuthChange.TOKEN_CREATE, payload, call.principal)
        return pb.CreateTokenResponse(secret=secret)

    @rpc("Revoke")
    async def revoke(self, request: pb.RevokeTokenRequest, call: Call) -> bytes:
        """Revokes a token."""
        await self._node.users.change(
            AuthChange.TOKEN_REVOKE, msgpack.packb(request.name), call.principal
        )
        return b""

    @rpc("List")
    async def list(self, _request: pb.ListTokensRequest, _call: Call) -> pb.ListTokensResponse:
        """Lists the names and users of all tokens, without their secrets."""
        tokens = sorted(self._node.users.state.tokens.values())
        return pb.ListTokensResponse(tokens=[pb.Token(name=it.name, user=it.user) for it in tokens])
