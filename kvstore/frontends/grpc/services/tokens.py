"""The Tokens service: long-lived tokens for applications that cannot log in repeatedly."""

from __future__ import annotations

from shlex import quote
from typing import Final

import msgpack

from kvstore.errors import PERMISSION_DENIED, TOKEN_NOT_FOUND
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import tokens_pb2 as pb
from kvstore.security.tokens import digest_of, new_secret
from kvstore.store.member.users import MEMBER, AuthChange, AuthMethod, Principal, Token

_DURATION_MAX_S: Final = 100 * 365 * 86_400


class TokenService(GrpcService):
    """Implements kvstore.auth.v1.Tokens."""

    path = "/kvstore.auth.v1.Tokens/"

    @rpc("Create")
    async def create(self, request: pb.CreateTokenRequest, call: Call) -> pb.CreateTokenResponse:
        """Creates a token. The secret is returned only once, because the cluster stores only its
        hash."""
        if not request.name:
            raise ValidationError("the token name is required")
        _check_duration("TTL", request.ttl_s)
        await self._interceptors.require_valid_user(call.principal)
        secret = new_secret()
        fields: list[object] = [request.name, request.user or request.name, digest_of(secret)]
        change, expires_ms = AuthChange.TOKEN_CREATE, 0
        if request.ttl_s:
            self._member.users.permit_admin(call.principal)  # before the feature is enabled
            change = AuthChange.TOKEN_CREATE_EXPIRING
            expires_ms = self._member.wall_ms() + 1000 * request.ttl_s
            fields += (request.ttl_s, expires_ms)
        await self._member.users.change(change, msgpack.packb(fields), call.principal)
        return pb.CreateTokenResponse(secret=secret, expires_ms=expires_ms)

    @rpc("Rotate")
    async def rotate(self, request: pb.RotateTokenRequest, call: Call) -> pb.RotateTokenResponse:
        """Gives a token a new secret and a new lifetime. Its former secrets expire after the grace
        period."""
        _check_duration("grace period", request.grace_s)
        await self._member.linearize()
        await self._interceptors.require_valid_user(call.principal)
        token = self._rotatable(request.name, call.principal)
        secret, now_ms = new_secret(), self._member.wall_ms()
        # The entry names the secret that it replaces, so the check above still holds for it.
        fields = [token.name, token.digest, digest_of(secret), now_ms, request.grace_s]
        await self._member.users.change(AuthChange.TOKEN_ROTATE, msgpack.packb(fields), MEMBER)
        expires_ms = now_ms + 1000 * token.ttl_s if token.ttl_s else 0
        return pb.RotateTokenResponse(name=token.name, secret=secret, expires_ms=expires_ms)

    def _rotatable(self, name: str, principal: Principal | None) -> Token:
        """Returns the token to rotate, or raises unless the caller may do that."""
        auth = self._member.users.state
        secret = None if principal is None else auth.secret_used_by(principal)
        in_use = None if secret is None else secret.token
        if not name and in_use is None:
            raise ValidationError("the token name is required unless the request uses that token")
        token = auth.tokens.get(name) if name else in_use
        permissions = self._member.users.permissions(principal)
        if permissions is None:
            if token is None:
                raise TOKEN_NOT_FOUND
            return token
        assert principal is not None, "an anonymous caller has been rejected"
        if token is None or token.user != principal.user:
            raise permissions.admin_denial()
        # Otherwise, a token that expires soon could obtain one that does not.
        if principal.method is AuthMethod.TOKEN and token is not in_use:
            raise PERMISSION_DENIED.with_detail(
                f"a token can rotate only itself; send the request with the token {name!r}, or "
                "with a password or certificate"
            )
        # Otherwise, a leaked secret could outlive its grace period.
        if secret is not None and secret.is_former:
            raise PERMISSION_DENIED.with_detail(
                f"this secret of the token {token.name!r} has been replaced; use the current one, "
                f"or have an administrator run `kvstore user token rotate {quote(token.name)}`"
            )
        return token

    @rpc("Revoke")
    async def revoke(self, request: pb.RevokeTokenRequest, call: Call) -> bytes:
        """Revokes a token."""
        await self._interceptors.require_valid_user(call.principal)
        await self._member.users.change(
            AuthChange.TOKEN_REVOKE, msgpack.packb(request.name), call.principal
        )
        return b""

    @rpc("List")
    async def list(self, _request: pb.ListTokensRequest, call: Call) -> pb.ListTokensResponse:
        """Lists the caller's tokens, or all for an administrator, without their secrets."""
        await self._member.linearize()
        principal = self._interceptors.principal_of(call)
        await self._interceptors.require_valid_user(principal)
        users = self._member.users
        tokens = sorted(users.state.tokens.values())
        if principal is not None and users.permissions(principal) is not None:
            tokens = [each for each in tokens if each.user == principal.user]
        return pb.ListTokensResponse(
            tokens=[pb.Token(name=it.name, user=it.user, expires_ms=it.expires_ms) for it in tokens]
        )


def _check_duration(name: str, seconds: int) -> None:
    if not 0 <= seconds <= _DURATION_MAX_S:
        raise ValidationError(f"invalid {name} of {seconds} seconds: use 0 to 100 years")
