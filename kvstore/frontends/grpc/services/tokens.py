"""The Tokens service: long-lived tokens for applications that cannot log in repeatedly."""

from __future__ import annotations

import msgpack

from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import tokens_pb2
from kvstore.security.tokens import digest_of, new_secret
from kvstore.store.member.users import AuthChange


class TokenService(GrpcService):
    """Implements kvstore.auth.v1.Tokens."""

    path = "/kvstore.auth.v1.Tokens/"

    @rpc("Create")
    async def create(
        self, request: tokens_pb2.CreateTokenRequest, call: Call
    ) -> tokens_pb2.CreateTokenResponse:
        """Creates a token. The secret is returned only once, because the cluster stores only its
        hash."""
        if not request.name:
            raise ValidationError("the token name is required")
        await self._interceptors.require_valid_user(call.principal)
        secret = new_secret()
        payload = msgpack.packb([request.name, request.user or request.name, digest_of(secret)])
        await self._member.users.change(AuthChange.TOKEN_CREATE, payload, call.principal)
        return tokens_pb2.CreateTokenResponse(secret=secret)

    @rpc("Revoke")
    async def revoke(self, request: tokens_pb2.RevokeTokenRequest, call: Call) -> bytes:
        """Revokes a token."""
        await self._interceptors.require_valid_user(call.principal)
        await self._member.users.change(
            AuthChange.TOKEN_REVOKE, msgpack.packb(request.name), call.principal
        )
        return b""

    @rpc("List")
    async def list(
        self, _request: tokens_pb2.ListTokensRequest, _call: Call
    ) -> tokens_pb2.ListTokensResponse:
        """Lists the names and users of all tokens, without their secrets."""
        tokens = sorted(self._member.users.state.tokens.values())
        return tokens_pb2.ListTokensResponse(
            tokens=[tokens_pb2.Token(name=it.name, user=it.user) for it in tokens]
        )
