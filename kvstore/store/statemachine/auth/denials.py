"""The errors for denied requests, whose detail names the missing permission and its remedy.

A detail repeats only what the client has sent, and the names of its own user and roles.
"""

from __future__ import annotations

import shlex
from typing import Final, NamedTuple

from kvstore.errors import PERMISSION_DENIED, EtcdError
from kvstore.store.statemachine import namespaces
from kvstore.store.statemachine.tables import prefix_end

TREE_KEYS: Final = "zookeeper-keys"
"""The only role, apart from root, whose permissions reach ZooKeeper's tree through other APIs."""

_KEY_BYTES_MAX: Final = 256
"""A longer key is not repeated."""


class Grantee(NamedTuple):
    """The user whose request is denied."""

    name: str
    roles: tuple[str, ...]
    tree_prefixes: tuple[bytes, ...] = ()
    """The prefixes of ZooKeeper's tree, if the request uses another API."""


def denied_range(
    user: Grantee, key: bytes, range_end: bytes, *, writes: bool, has_opposite: bool
) -> EtcdError:
    """Returns the error for a range. `has_opposite` is whether the user has the other kind of
    access, which a new permission for the same range would replace."""
    access = "write" if writes else "read"
    kind = "readwrite" if has_opposite else access
    subject, arguments = _describe(key, range_end)
    role = shlex.quote(user.roles[0]) if len(user.roles) == 1 else "ROLE"
    root, namespace = namespaces.locate(key)
    if any(_overlaps(prefix, key, range_end) for prefix in user.tree_prefixes):
        subject += f", which includes ZooKeeper's tree and so needs the role {TREE_KEYS}"
        command = f"grant-permission {TREE_KEYS} {kind} {arguments}"
    elif not writes and (service := _service_of(key, range_end)):
        command = f"grant-service {role} {service} -n {namespace.decode()}"
    elif _is_granted_with_namespace(root, namespace, key, range_end, writes):
        command = f"grant-namespace {role} {'readwrite' if writes else 'read'} {namespace.decode()}"
    else:
        command = f"grant-permission {role} {kind} {arguments}"
    return _denied(user, f"{access} permission on {subject}", f"role {command}")


def denied_lease(user: Grantee, lease_id: int, *, writes: bool) -> EtcdError:
    """Returns the error for a lease, without revealing its keys."""
    access = "write" if writes else "read"
    return PERMISSION_DENIED.with_detail(
        f"user {user.name!r} lacks {access} permission on a key of lease {lease_id:016x}; an "
        f"administrator can list its keys with `kvstore lease timetolive {lease_id:016x} --keys`, "
        "and grant them with `kvstore role grant-permission`"
    )


def denied_foreign_lease(user: Grantee, lease_id: int) -> EtcdError:
    """Returns the error for a lease without keys that belongs to another team."""
    return PERMISSION_DENIED.with_detail(
        f"lease {lease_id:016x} has no keys yet, and user {user.name!r} has no role in common with "
        "its owner; grant a lease of your own, or have an administrator run `kvstore user "
        f"grant-role {shlex.quote(user.name)} ROLE`"
    )


def denied_administration(user: Grantee) -> EtcdError:
    """Returns the error for a request that needs the root role."""
    return _denied(user, "the role root", f"user grant-role {shlex.quote(user.name)} root")


def _denied(user: Grantee, missing: str, command: str) -> EtcdError:
    return PERMISSION_DENIED.with_detail(
        f"user {user.name!r} lacks {missing}; an administrator can grant it with "
        f"`kvstore {command}`"
    )


def _describe(key: bytes, range_end: bytes) -> tuple[str, str]:
    """Returns a range in words, and as the arguments of `role grant-permission`."""
    start = _quoted(key)
    if not range_end:
        return f"the key {start}", start
    if range_end == b"\x00":
        if key in (b"", b"\x00"):
            return "all keys", "'' --prefix"
        return f"the keys from {start}", f"{start} --from-key"
    if range_end == prefix_end(key):
        return f"the prefix {start}", f"{start} --prefix"
    end = _quoted(range_end)
    return f"the keys from {start} up to {end}", f"{start} {end}"


def _quoted(key: bytes) -> str:
    """Returns a key as one word of a shell command, or a placeholder if it cannot be typed."""
    text = key[: _KEY_BYTES_MAX + 1].decode(errors="surrogateescape")
    can_be_typed = len(key) <= _KEY_BYTES_MAX and text.isprintable() and "`" not in text
    return shlex.quote(text) if can_be_typed and not text.startswith("-") else "KEY"


def _overlaps(prefix: bytes, key: bytes, range_end: bytes) -> bool:
    return key.startswith(prefix) or (key < prefix and (range_end == b"\x00" or prefix < range_end))


def _stays_within(prefix: bytes, key: bytes, range_end: bytes) -> bool:
    is_open_ended = range_end == b"\x00"
    return key.startswith(prefix) and not is_open_ended and range_end <= namespaces.end_of(prefix)


def _service_of(key: bytes, range_end: bytes) -> str:
    """Returns the service whose instances include a whole range, or ""."""
    root, namespace = namespaces.locate(key)
    if root != namespaces.SERVICES_ROOT or not namespaces.is_name(namespace):
        return ""
    start = root + namespace + b"/"
    service = key[len(start) :].partition(b"/")[0]
    is_within = _stays_within(start + service + b"/", key, range_end)
    return service.decode() if is_within and namespaces.is_name(service) else ""


def _is_granted_with_namespace(
    root: bytes, namespace: bytes, key: bytes, range_end: bytes, writes: bool
) -> bool:
    kind = root.removeprefix(namespaces.MESH_ROOT).removesuffix(b"/")
    return (
        namespaces.is_name(namespace)
        and _stays_within(root + namespace + b"/", key, range_end)
        and not (writes and kind in namespaces.ADMIN_KINDS)
    )
