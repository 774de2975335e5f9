"""The Auth service: login, users and roles, as in etcd."""

from __future__ import annotations

import logging
from functools import partial
from typing import Final

from google.protobuf.message import Message

from kvstore.errors import (
    AUTH_FAILED,
    AUTH_NOT_ENABLED,
    AUTH_OLD_REVISION,
    NO_PASSWORD_USER,
    ROLE_NOT_FOUND,
    USER_NOT_FOUND,
    EtcdError,
)
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.call import Call, MethodTable
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.member_barrier import MemberBarrier
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb import auth_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.security.passwords import Passwords
from kvstore.security.settings import LoginConfig
from kvstore.security.tokens import digest_of, new_letters
from kvstore.store.member.member import Member
from kvstore.store.member.users import (
    ROOT,
    AuthChange,
    Permission,
    listed_permissions,
    normalize_hash,
)

_CHANGES: Final = {
    "AuthEnable": AuthChange.ENABLE,
    "AuthDisable": AuthChange.DISABLE,
    "UserDelete": AuthChange.USER_DELETE,
    "UserGrantRole": AuthChange.USER_GRANT_ROLE,
    "UserRevokeRole": AuthChange.USER_REVOKE_ROLE,
    "RoleAdd": AuthChange.ROLE_ADD,
    "RoleDelete": AuthChange.ROLE_DELETE,
    "RoleGrantPermission": AuthChange.ROLE_GRANT_PERMISSION,
    "RoleRevokePermission": AuthChange.ROLE_REVOKE_PERMISSION,
}
"""RPCs whose requests are proposed to the Raft log unchanged."""
_ALL_KEYS: Final = Permission(b"", b"\x00", auth_pb2.Permission.READWRITE)
"""The permissions that etcd reports for the root role."""


class AuthService(GrpcService):
    """Proposes changes to the Raft log, hashing passwords first, and serves reads from the
    authentication state."""

    path = "/etcdserverpb.Auth/"

    def __init__(
        self,
        member: Member,
        interceptors: Interceptors,
        logins: PasswordLogin,
        members: MemberBarrier | None = None,
    ) -> None:
        super().__init__(member, interceptors)
        self._logins = logins
        self._members = members

    def register(self, table: MethodTable) -> None:
        super().register(table)
        for name, change in _CHANGES.items():
            self._add(table, name, partial(self._write, change))

    def _header(self) -> bytes:
        return self._member.header(self._member.revision)

    async def _write(self, change: AuthChange, request: Message, call: Call) -> bytes:
        """Proposes a change and returns the response header.

        It waits for the other members, because their lookups omit what the caller may not read.
        That is no denial, and so does not make them catch up.
        """
        users = self._member.users
        revision = await users.change(change, serialize(request), call.principal)
        if self._members is not None and (users.state.enabled or change is AuthChange.DISABLE):
            await self._members.catch_up()
        return self._member.header(revision)

    @rpc("AuthStatus")
    async def status(self, _request: pb.AuthStatusRequest, _call: Call) -> pb.AuthStatusResponse:
        """Returns whether authentication is enabled. Requires no permissions."""
        await self._member.linearize()
        auth = self._member.users.state
        return pb.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision)

    @rpc("Authenticate")
    async def authenticate(
        self, request: pb.AuthenticateRequest, call: Call
    ) -> pb.AuthenticateResponse:
        """Verifies a password and returns a token."""
        token = await self._logins.log_in(request.name, request.password, call.peer)
        return pb.AuthenticateResponse(token=token)

    @rpc("UserAdd")
    async def user_add(self, request: pb.AuthUserAddRequest, call: Call) -> bytes:
        """Adds a user. The password is hashed here, and only the hash is replicated."""
        hashed = ""
        if not request.options.no_password:
            hashed = await self._hash_password(call, request.password)
        change = pb.AuthUserAddRequest(
            name=request.name, options=request.options, hashedPassword=hashed
        )
        return await self._write(AuthChange.USER_ADD, change, call)

    @rpc("UserChangePassword")
    async def user_change_password(
        self, request: pb.AuthUserChangePasswordRequest, call: Call
    ) -> bytes:
        """Sets a user's password, given either in plaintext or as a hash."""
        hashed = normalize_hash(request.hashedPassword)
        if request.password:
            hashed = await self._hash_password(call, request.password)
        change = pb.AuthUserChangePasswordRequest(name=request.name, hashedPassword=hashed)
        return await self._write(AuthChange.USER_CHANGE_PASSWORD, change, call)

    async def _hash_password(self, call: Call, password: str) -> str:
        """Hashes a password. Restricted to administrators because it is expensive."""
        await self._interceptors.require_admin(call.principal)
        return await self._logins.passwords.hash(password, call.peer)

    @rpc("UserGet")
    async def user_get(self, request: pb.AuthUserGetRequest, call: Call) -> pb.AuthUserGetResponse:
        """Returns a user's roles. Any user may query their own."""
        await self._member.linearize()
        if call.principal is None or call.principal.user != request.name:
            await self._interceptors.require_admin(call.principal)
        self._interceptors.require_user(call.principal)
        user = self._member.users.state.users.get(request.name)
        if user is None:
            raise USER_NOT_FOUND
        return pb.AuthUserGetResponse(roles=user.roles)

    @rpc("RoleGet")
    async def role_get(self, request: pb.AuthRoleGetRequest, call: Call) -> pb.AuthRoleGetResponse:
        """Returns a role's permissions. Any user may query the roles that they hold."""
        await self._member.linearize()
        auth = self._member.users.state
        user = None if call.principal is None else auth.users.get(call.principal.user)
        if user is None or request.role not in user.roles:
            await self._interceptors.require_admin(call.principal)
        self._interceptors.require_user(call.principal)
        role = auth.roles.get(request.role)
        if role is None:
            raise ROLE_NOT_FOUND
        response = pb.AuthRoleGetResponse()
        for key, range_end, kind in [_ALL_KEYS] if role.name == ROOT else listed_permissions(role):
            response.perm.add(permType=kind, key=key, range_end=range_end)
        return response

    @rpc("UserList")
    async def user_list(self, _: pb.AuthUserListRequest, call: Call) -> pb.AuthUserListResponse:
        """Returns the names of all users."""
        await self._member.linearize()
        await self._interceptors.require_admin(call.principal)
        return pb.AuthUserListResponse(users=sorted(self._member.users.state.users))

    @rpc("RoleList")
    async def role_list(self, _: pb.AuthRoleListRequest, call: Call) -> pb.AuthRoleListResponse:
        """Returns the names of all roles."""
        await self._member.linearize()
        await self._interceptors.require_admin(call.principal)
        return pb.AuthRoleListResponse(roles=sorted(self._member.users.state.roles))


# ---- logins -------------------------------------------------------------------------------------
# Password login: verifies credentials and issues tokens.


_LOG = logging.getLogger(__name__)
_ATTEMPTS: Final = 5
"""Maximum verification attempts when the password changes concurrently."""
_LOG_INTERVAL_S: Final = 1.0
"""Minimum interval between log messages about failed logins."""


class PasswordLogin:
    """Handles the password logins of one member."""

    def __init__(self, member: Member, authenticator: Authenticator, config: LoginConfig) -> None:
        self._member = member
        self._authenticator = authenticator
        self._by_password = bool(config.tokens)
        self.passwords = Passwords(config.bcrypt_cost)
        self._logged_s = float("-inf")

    async def log_in(self, name: str, password: str, peer: str) -> str:
        """Returns a token for the user. Unknown users and wrong passwords are indistinguishable by
        error and by timing."""
        users = self._member.users
        source = peer.rpartition(":")[0]
        for _ in range(_ATTEMPTS):
            await self._member.linearize()
            auth = users.state
            if not auth.enabled:
                raise AUTH_NOT_ENABLED
            user = auth.users.get(name)
            if user is not None and user.no_password:
                raise NO_PASSWORD_USER
            stored_hash = None if user is None or not self._by_password else user.password
            if not await self.passwords.matches(name, password, stored_hash, source):
                self._log_failure(source, name if user is not None else "")
                raise AUTH_FAILED
            self._authenticator.admit_login(name)
            if self._authenticator.signed is not None:
                return self._authenticator.signed.sign(name, auth.revision)
            letters = new_letters()
            try:
                index = await users.log_in(name, digest_of(letters), auth.revision)
            except EtcdError as error:
                if error != AUTH_OLD_REVISION:
                    raise
            else:
                return f"{letters}.{index}"
        raise AUTH_OLD_REVISION

    def _log_failure(self, source: str, name: str) -> None:
        """Logs a failed login. An unknown user name is omitted, because it may be a mistyped
        password."""
        now_s = self._member.clock()
        if now_s - self._logged_s >= _LOG_INTERVAL_S:
            self._logged_s = now_s
            subject = f"user {name!r}" if name else "an unknown user"
            _LOG.warning("failed login from %s as %s", source or "a local socket", subject)
