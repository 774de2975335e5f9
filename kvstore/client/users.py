"""Operations on users, roles and long-lived tokens (RBAC).

    client.call(users.user_add("al", "secret"))

Once authentication is enabled, these require the `root` role. Any user may call `auth_status`,
read their own user and roles, and list and rotate their own tokens.
"""

from __future__ import annotations

from math import ceil
from typing import Any

from kvstore.client.call import Effect, Unary
from kvstore.client.keys import NUL, Key, span
from kvstore.client.requests import RedactedRequest
from kvstore.model.names import ServiceName, check_service, service_prefix
from kvstore.pb import auth_pb2 as auth
from kvstore.pb import roles_pb2 as roles
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tokens_pb2 as tokens

__all__ = (
    "auth_disable",
    "auth_enable",
    "auth_status",
    "role_add",
    "role_delete",
    "role_get",
    "role_grant_namespace",
    "role_grant_permission",
    "role_grant_service",
    "role_list",
    "role_revoke_namespace",
    "role_revoke_permission",
    "role_revoke_service",
    "token_create",
    "token_list",
    "token_revoke",
    "token_rotate",
    "user_add",
    "user_delete",
    "user_get",
    "user_grant_role",
    "user_list",
    "user_passwd",
    "user_revoke_role",
)


def auth_enable() -> Unary[None]:
    """Enables authentication. A user `root` with the role `root` must exist."""
    return _change(pb.AuthEnableRequest())


def auth_disable() -> Unary[None]:
    """Disables authentication. Users and roles are retained."""
    return _change(pb.AuthDisableRequest())


def auth_status() -> Unary[bool]:
    """Reads whether authentication is enabled."""
    return Unary.of(pb.AuthStatusRequest(), Effect.READ, lambda m: bool(m.enabled))


def user_add(name: str, password: str | None) -> Unary[None]:
    """Creates a user without roles.

    Args:
        name: User name.
        password: Password, or None for a user that cannot log in with a password.
    """
    request = pb.AuthUserAddRequest(
        name=name,
        password=password or "",
        options=auth.UserAddOptions(no_password=password is None),
    )
    return _change(RedactedRequest(request))


def user_delete(name: str) -> Unary[None]:
    """Deletes the user `name` and immediately invalidates its tokens."""
    return _change(pb.AuthUserDeleteRequest(name=name))


def user_passwd(name: str, password: str) -> Unary[None]:
    """Changes a password and immediately invalidates the tokens obtained with the old one.

    Args:
        name: User name.
        password: The new password.
    """
    request = pb.AuthUserChangePasswordRequest(name=name, password=password)
    return _change(RedactedRequest(request))


def user_get(name: str) -> Unary[tuple[str, ...]]:
    """Lists the roles of the user `name`."""
    return Unary.of(pb.AuthUserGetRequest(name=name), Effect.READ, lambda m: tuple(m.roles))


def user_list() -> Unary[tuple[str, ...]]:
    """Lists the names of all users."""
    return Unary.of(pb.AuthUserListRequest(), Effect.READ, lambda m: tuple(m.users))


def user_grant_role(name: str, role: str) -> Unary[None]:
    """Grants `role` to the user `name`."""
    return _change(pb.AuthUserGrantRoleRequest(user=name, role=role))


def user_revoke_role(name: str, role: str) -> Unary[None]:
    """Revokes `role` from the user `name`."""
    return _change(pb.AuthUserRevokeRoleRequest(name=name, role=role))


def role_add(name: str) -> Unary[None]:
    """Creates the role `name` without permissions."""
    return _change(pb.AuthRoleAddRequest(name=name))


def role_delete(name: str) -> Unary[None]:
    """Deletes the role `name` and revokes it from all users."""
    return _change(pb.AuthRoleDeleteRequest(role=name))


def role_get(name: str) -> Unary[tuple[Any, ...]]:
    """Lists the permissions of a role.

    Args:
        name: Role name.

    Returns:
        An operation whose result is a tuple of messages with the fields `permType` (0 read, 1
        write, 2 both), `key` and `range_end`.
    """
    return Unary.of(pb.AuthRoleGetRequest(role=name), Effect.READ, lambda m: tuple(m.perm))


def role_list() -> Unary[tuple[str, ...]]:
    """Lists the names of all roles."""
    return Unary.of(pb.AuthRoleListRequest(), Effect.READ, lambda m: tuple(m.roles))


def role_grant_permission(
    name: str,
    key: Key,
    *,
    read: bool = False,
    write: bool = False,
    prefix: bool = False,
    from_key: bool = False,
    range_end: Key = b"",
) -> Unary[None]:
    """Grants a role access to a key or range, replacing its permission for the same range.

    Args:
        name: Role name.
        key: The key, or the start of the range.
        read: Allow reads.
        write: Allow writes.
        prefix: Cover all keys that start with `key`.
        from_key: Cover all keys greater than or equal to `key`.
        range_end: Exclusive end of the range.

    Raises:
        ValueError: Neither `read` nor `write` is set, or more than one range option is set.
    """
    if not (read or write):
        raise ValueError("a permission must allow read, write or both")
    kind = auth.Permission.READWRITE if read and write else auth.Permission.READ
    if not read:
        kind = auth.Permission.WRITE
    start, end = _range(key, prefix, from_key, range_end)
    permission = auth.Permission(permType=kind, key=start, range_end=end)
    request = pb.AuthRoleGrantPermissionRequest(name=name, perm=permission)
    return _change(request)


def role_revoke_permission(
    name: str,
    key: Key,
    *,
    prefix: bool = False,
    from_key: bool = False,
    range_end: Key = b"",
) -> Unary[None]:
    """Revokes a permission from a role. The range must be exactly the one that was granted.

    Args:
        name: Role name.
        key: The key, or the start of the range.
        prefix: The permission covers all keys that start with `key`.
        from_key: The permission covers all keys greater than or equal to `key`.
        range_end: Exclusive end of the range.
    """
    start, end = _range(key, prefix, from_key, range_end)
    request = pb.AuthRoleRevokePermissionRequest(role=name, key=start, range_end=end)
    return _change(request)


def role_grant_namespace(name: str, namespace: str, *, write: bool = False) -> Unary[None]:
    """Grants a role everything in a namespace, replacing an earlier grant of that namespace.

    That is its services, settings, secrets, statistics and mesh resources, and the keys with the
    prefix `/namespaces/NAMESPACE/`. etcd servers do not support this.

    Args:
        name: Role name. The role is created if it does not exist.
        namespace: Name of the namespace. `registry.create_namespace` creates it.
        write: Allow writes in addition to reads.
    """
    request = roles.GrantNamespaceRequest(role=name, namespace=namespace, writable=write)
    return _change(request).repeatable()


def role_revoke_namespace(name: str, namespace: str) -> Unary[None]:
    """Revokes the grant of `namespace` from the role `name`."""
    return _change(roles.RevokeNamespaceRequest(role=name, namespace=namespace))


def role_grant_service(name: str, service: str, *, namespace: str = "default") -> Unary[None]:
    """Lets the role `name` look up, watch and call `service` in `namespace`."""
    return role_grant_permission(name, _instances(namespace, service), read=True, prefix=True)


def role_revoke_service(name: str, service: str, *, namespace: str = "default") -> Unary[None]:
    """Revokes the permission of the role `name` for `service` in `namespace`."""
    return role_revoke_permission(name, _instances(namespace, service), prefix=True)


def _instances(namespace: str, service: str) -> bytes:
    check_service(namespace, service)
    return service_prefix(ServiceName(namespace, service))


def token_create(name: str, user: str = "", *, ttl: float = 0) -> Unary[str]:
    """Creates a long-lived token. etcd servers do not support this.

    Args:
        name: Name of the token.
        user: User whose permissions the token has. Defaults to the user called `name`.
        ttl: The token's lifetime in seconds. With 0, it is valid until it is revoked.

    Returns:
        An operation whose result is the token, which cannot be retrieved again.
    """
    request = tokens.CreateTokenRequest(name=name, user=user, ttl_s=ceil(ttl))
    return Unary.of(request, Effect.WRITE, lambda m: str(m.secret))


def token_rotate(name: str = "", *, grace: float = 3600) -> Unary[str]:
    """Gives a token a new secret, with the lifetime that the token was created with.

    Args:
        name: Name of the token. Defaults to the token that the client uses.
        grace: How many seconds the former secrets stay valid at most.

    Returns:
        An operation whose result is the new secret, which cannot be retrieved again.
    """
    request = tokens.RotateTokenRequest(name=name, grace_s=ceil(grace))
    return Unary.of(request, Effect.WRITE, lambda m: str(m.secret))


def token_list() -> Unary[tuple[tuple[str, str], ...]]:
    """Lists the name and user of each long-lived token."""
    return Unary.of(
        tokens.ListTokensRequest(),
        Effect.READ,
        lambda m: tuple((each.name, each.user) for each in m.tokens),
    )


def token_revoke(name: str) -> Unary[None]:
    """Revokes the long-lived token `name`."""
    return _change(tokens.RevokeTokenRequest(name=name))


def _change(request: Any) -> Unary[None]:
    return Unary.of(request, Effect.WRITE, lambda _response: None)


def _range(key: Key, prefix: bool, from_key: bool, range_end: Key) -> tuple[bytes, bytes]:
    start, end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)
    return start or NUL, end
