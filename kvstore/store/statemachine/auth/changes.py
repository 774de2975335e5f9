"""Applies changes to users, roles and tokens, returning a new state or raising an error.

In the log, a change is a type number followed by the client's request. The request is unmodified,
except that the receiving member has hashed any password. Checks run in the same order as in etcd.
"""

from __future__ import annotations

import binascii
import reprlib
from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any, Final

import msgpack

from kvstore import errors
from kvstore.errors import EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine.auth import logouts, token_changes
from kvstore.store.statemachine.auth.acl import AclRecord
from kvstore.store.statemachine.auth.state import ROOT, AuthState, Permission, Role, User
from kvstore.store.statemachine.command import CommandError


class AuthChange(IntEnum):
    """The types of auth changes. The values are persisted."""

    ENABLE = 1
    DISABLE = 2
    USER_ADD = 3
    USER_DELETE = 4
    USER_CHANGE_PASSWORD = 5
    USER_GRANT_ROLE = 6
    USER_REVOKE_ROLE = 7
    ROLE_ADD = 8
    ROLE_DELETE = 9
    ROLE_GRANT_PERMISSION = 10
    ROLE_REVOKE_PERMISSION = 11
    TOKEN_CREATE = 12
    """Payload (msgpack): the token's name, its user and the SHA-256 of its secret."""
    TOKEN_REVOKE = 13
    """Payload (msgpack): the token's name."""
    ACL = 14
    """Payload (msgpack): a list of the arguments of `AclTable.after`, applied atomically."""
    PROTECT = 15
    """Payload (msgpack): a ZooKeeper prefix to add, or b"", and a key for the secrets of checks,
    which is used unless there is one. Requires the feature `PRIVATE_DATA`."""
    ROLE_GRANT_NAMESPACE = 16
    """Payload (msgpack): the role, the namespace, and whether it is writable."""
    ROLE_REVOKE_NAMESPACE = 17
    """Payload (msgpack): the role and the namespace."""
    TOKEN_CREATE_EXPIRING = 18
    """Payload (msgpack): that of TOKEN_CREATE, followed by the TTL and the time of expiry."""
    TOKEN_ROTATE = 19
    """Payload (msgpack): the token's name, the old and the new SHA-256, the time, and the grace
    period in seconds."""
    TOKENS_EXPIRE = 20
    """Payload (msgpack): the time."""
    LOG_OUT = 21
    """Payload (msgpack): the fields of a `Logout`, and the time. Requires the feature
    `SESSIONS`."""


TEAM_CHANGES: Final = frozenset(
    (
        AuthChange.ROLE_GRANT_NAMESPACE,
        AuthChange.ROLE_REVOKE_NAMESPACE,
        AuthChange.TOKEN_CREATE_EXPIRING,
        AuthChange.TOKEN_ROTATE,
        AuthChange.TOKENS_EXPIRE,
    )
)
"""The changes that require the feature `TEAMS`."""


def change_payload(change: AuthChange, request: bytes) -> bytes:
    """Encodes the payload of an AUTH_CHANGE command."""
    return bytes((change,)) + request


def apply_change(auth: AuthState, payload: bytes) -> AuthState:
    """Returns the state after a change, or the same object for a no-op. Raises EtcdError."""
    try:
        kind, handler = _HANDLERS[AuthChange(payload[0])]
    except (IndexError, ValueError) as error:
        raise CommandError(f"cannot decode an auth change: {error}") from error
    if kind is None:
        try:
            request = msgpack.unpackb(payload[1:])
        except (ValueError, TypeError) as error:
            raise CommandError(f"cannot decode a token change: {error}") from error
    else:
        request = kind.FromString(payload[1:])
    return handler(auth, request)


def check_hash(text: str) -> bytes:
    """Decodes the base64-encoded bcrypt hash in a request."""
    try:
        return binascii.a2b_base64(text, strict_mode=True)
    except ValueError:
        raise errors.NO_PASSWORD_USER from None


def normalize_hash(text: str) -> str:
    """Normalizes a client's base64 hash before it is proposed.

    Python versions differ in what they accept as base64; some allow excess padding. The result is
    either the canonical encoding, which all versions decode identically, or a string that all
    reject.
    """
    try:
        return binascii.b2a_base64(check_hash(text), newline=False).decode()
    except EtcdError as error:
        detach(error)
        return "="


def range_is_valid(key: bytes, range_end: bytes) -> bool:
    """Returns whether a permission can be granted for this key range."""
    return bool(key) and (range_end in (b"", b"\x00") or key < range_end)


# Authentication


def _enable(auth: AuthState, _request: Any) -> AuthState:
    if auth.enabled:
        return auth
    if ROOT not in auth.users:
        raise errors.ROOT_USER_MISSING
    if not auth.is_admin(ROOT):
        raise errors.ROOT_ROLE_MISSING
    return auth.changed(enabled=True)


def _disable(auth: AuthState, _request: Any) -> AuthState:
    if not auth.enabled:
        return auth
    revision = auth.revision + 1
    return auth.changed(enabled=False, revision=revision, since=revision)


# Users


def _user(auth: AuthState, name: str) -> User:
    user = auth.users.get(name)
    if user is None:
        raise errors.USER_NOT_FOUND
    return user


def _with_user(auth: AuthState, user: User) -> AuthState:
    users = {**auth.users, user.name: user}
    return auth.changed(users=users, revision=auth.revision + 1)


def _user_add(auth: AuthState, request: Any) -> AuthState:
    if not request.name:
        raise errors.USER_EMPTY
    if request.name in auth.users:
        raise errors.USER_EXISTS
    revision = auth.revision + 1
    no_password = request.options.no_password
    password = b"" if no_password else check_hash(request.hashedPassword)
    return _with_user(auth, User(request.name, password, (), no_password, revision, revision))


def _user_delete(auth: AuthState, request: Any) -> AuthState:
    if auth.enabled and request.name == ROOT:
        raise errors.INVALID_AUTH_MANAGEMENT
    _user(auth, request.name)
    users = _without(auth.users, request.name)
    tokens = {name: token for name, token in auth.tokens.items() if token.user != request.name}
    return auth.changed(users=users, tokens=tokens, revision=auth.revision + 1)


def _user_change_password(auth: AuthState, request: Any) -> AuthState:
    user = _user(auth, request.name)
    if user.no_password:
        return auth.changed(revision=auth.revision + 1)
    password = check_hash(request.hashedPassword)
    return _with_user(auth, user._replace(password=password, since=auth.revision + 1))


def _user_grant_role(auth: AuthState, request: Any) -> AuthState:
    user = _user(auth, request.user)
    if request.role != ROOT and request.role not in auth.roles:
        raise errors.ROLE_NOT_FOUND
    if request.role in user.roles:
        return auth
    return _with_user(auth, user._replace(roles=tuple(sorted((*user.roles, request.role)))))


def _user_revoke_role(auth: AuthState, request: Any) -> AuthState:
    if auth.enabled and (request.name, request.role) == (ROOT, ROOT):
        raise errors.INVALID_AUTH_MANAGEMENT
    user = _user(auth, request.name)
    if request.role not in user.roles:
        raise errors.ROLE_NOT_GRANTED
    return _with_user(auth, _without_role(user, request.role))


def _without_role(user: User, role: str) -> User:
    return user._replace(roles=tuple(name for name in user.roles if name != role))


# Roles


def _role(auth: AuthState, name: str) -> Role:
    role = auth.roles.get(name)
    if role is None:
        raise errors.ROLE_NOT_FOUND
    return role


def _with_role(auth: AuthState, role: Role) -> AuthState:
    roles = {**auth.roles, role.name: role}
    return auth.changed(roles=roles, revision=auth.revision + 1)


def _role_add(auth: AuthState, request: Any) -> AuthState:
    if not request.name:
        raise errors.ROLE_EMPTY
    if request.name in auth.roles:
        raise errors.ROLE_EXISTS
    return _with_role(auth, Role(request.name))


def _role_delete(auth: AuthState, request: Any) -> AuthState:
    if auth.enabled and request.role == ROOT:
        raise errors.INVALID_AUTH_MANAGEMENT
    _role(auth, request.role)
    users = {
        name: _without_role(user, request.role) if request.role in user.roles else user
        for name, user in auth.users.items()
    }
    roles = _without(auth.roles, request.role)
    return auth.changed(users=users, roles=roles, revision=auth.revision + 1)


def _role_grant_permission(auth: AuthState, request: Any) -> AuthState:
    if not request.HasField("perm"):
        raise errors.PERMISSION_NOT_GIVEN
    granted = Permission(request.perm.key, request.perm.range_end, int(request.perm.permType))
    if not range_is_valid(granted.key, granted.range_end):
        raise errors.INVALID_AUTH_MANAGEMENT
    role = _role(auth, request.name)
    others = [each for each in role.permissions if each[:2] != granted[:2]]
    return _with_role(auth, role._replace(permissions=tuple(sorted((*others, granted)))))


def _role_revoke_permission(auth: AuthState, request: Any) -> AuthState:
    role = _role(auth, request.role)
    revoked = (request.key, request.range_end)
    others = tuple(each for each in role.permissions if each[:2] != revoked)
    if len(others) == len(role.permissions):
        raise errors.PERMISSION_NOT_GRANTED
    return _with_role(auth, role._replace(permissions=others))


def _role_grant_namespace(auth: AuthState, request: Any) -> AuthState:
    match request:
        case [str(name), str(namespace), bool(writable)]:
            pass
        case _:
            raise CommandError(f"invalid grant of a namespace: {reprlib.repr(request)}")
    if not name:
        raise errors.ROLE_EMPTY
    if name == ROOT:
        raise errors.INVALID_AUTH_MANAGEMENT
    role = auth.roles.get(name, Role(name))
    grants = {**dict(role.namespaces), namespace: writable}
    return _with_role(auth, role._replace(namespaces=tuple(sorted(grants.items()))))


def _role_revoke_namespace(auth: AuthState, request: Any) -> AuthState:
    match request:
        case [str(name), str(namespace)]:
            pass
        case _:
            raise CommandError(f"invalid revocation of a namespace: {reprlib.repr(request)}")
    role = _role(auth, name)
    others = tuple(each for each in role.namespaces if each[0] != namespace)
    if others == role.namespaces:
        raise errors.NAMESPACE_NOT_GRANTED
    return _with_role(auth, role._replace(namespaces=others))


# Consul's ACLs and protected data


def _acl_change(auth: AuthState, changes: Any) -> AuthState:
    if not auth.enabled:  # anyone could otherwise prepare a token for later
        raise errors.AUTH_NOT_ENABLED
    acl = auth.acl
    try:
        for key, expected, fields in changes:
            acl = acl.after(key, expected, fields and AclRecord(*fields))
    except (ValueError, TypeError, AttributeError) as error:
        raise CommandError(f"cannot decode an ACL change: {error}") from error
    return auth.changed(acl=acl)


def _protect(auth: AuthState, request: Any) -> AuthState:
    """Keeps the auth revision, so that no JWT becomes outdated."""
    if type(request) is not list or [type(each) for each in request] != [bytes, bytes]:
        raise CommandError("invalid protection, expected a prefix and a key")
    prefix, check_key = request
    prefixes = tuple(sorted({*auth.tree_prefixes, prefix} - {b""}))
    if prefixes == auth.tree_prefixes and auth.check_key:
        return auth
    return auth.changed(tree_prefixes=prefixes, check_key=auth.check_key or check_key)


def _without(mapping: Mapping[str, Any], name: str) -> dict[str, Any]:
    return {key: value for key, value in mapping.items() if key != name}


_HANDLERS: Final[Mapping[AuthChange, tuple[Any, Callable[[AuthState, Any], AuthState]]]] = {
    AuthChange.ENABLE: (rpc_pb2.AuthEnableRequest, _enable),
    AuthChange.DISABLE: (rpc_pb2.AuthDisableRequest, _disable),
    AuthChange.USER_ADD: (rpc_pb2.AuthUserAddRequest, _user_add),
    AuthChange.USER_DELETE: (rpc_pb2.AuthUserDeleteRequest, _user_delete),
    AuthChange.USER_CHANGE_PASSWORD: (rpc_pb2.AuthUserChangePasswordRequest, _user_change_password),
    AuthChange.USER_GRANT_ROLE: (rpc_pb2.AuthUserGrantRoleRequest, _user_grant_role),
    AuthChange.USER_REVOKE_ROLE: (rpc_pb2.AuthUserRevokeRoleRequest, _user_revoke_role),
    AuthChange.ROLE_ADD: (rpc_pb2.AuthRoleAddRequest, _role_add),
    AuthChange.ROLE_DELETE: (rpc_pb2.AuthRoleDeleteRequest, _role_delete),
    AuthChange.ROLE_GRANT_PERMISSION: (
        rpc_pb2.AuthRoleGrantPermissionRequest,
        _role_grant_permission,
    ),
    AuthChange.ROLE_REVOKE_PERMISSION: (
        rpc_pb2.AuthRoleRevokePermissionRequest,
        _role_revoke_permission,
    ),
    AuthChange.ROLE_GRANT_NAMESPACE: (None, _role_grant_namespace),
    AuthChange.ROLE_REVOKE_NAMESPACE: (None, _role_revoke_namespace),
    AuthChange.TOKEN_CREATE: (None, token_changes.create),
    AuthChange.TOKEN_CREATE_EXPIRING: (None, token_changes.create_expiring),
    AuthChange.TOKEN_REVOKE: (None, token_changes.revoke),
    AuthChange.TOKEN_ROTATE: (None, token_changes.rotate),
    AuthChange.TOKENS_EXPIRE: (None, token_changes.expire),
    AuthChange.LOG_OUT: (None, logouts.log_out),
    AuthChange.ACL: (None, _acl_change),
    AuthChange.PROTECT: (None, _protect),
}
"""The protobuf class of each payload, or None for msgpack, and its handler."""
