"""Maps registry RPCs to keys. A user may make a call if they could access those keys through the
etcd API.

Registering an instance writes its key, and querying instances reads the keys of their service.
Lists and watches of several services omit those that the user may not read.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.frontends.grpc.services.registry_messages import instance_name, service_name
from kvstore.model.names import (
    NAMESPACES_PREFIX,
    SERVICES_PREFIX,
    ServiceName,
    instance_key,
    namespace_key,
    self_preservation_key,
    service_prefix,
    settings_key,
)
from kvstore.registry.authorization import permit_service
from kvstore.registry.visibility import ServiceFilter, may_read_any_service, service_filter
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Scope
from kvstore.store.member.users import UserPermissions


class KeyRange(NamedTuple):
    """A key or key range, as in etcd requests."""

    key: bytes
    range_end: bytes = b""


def _prefix_range(prefix: bytes) -> KeyRange:
    """Returns the range of all keys with this prefix."""
    return KeyRange(prefix, prefix[:-1] + bytes((prefix[-1] + 1,)))


def _named_range(message: Any) -> KeyRange:
    """Returns the keys of the named instance, service or namespace, or of all services."""
    if message.id:
        return KeyRange(instance_key(instance_name(message)))
    if message.service:
        return _prefix_range(service_prefix(service_name(message)))
    if message.namespace in ("", ALL_NAMESPACES):
        return _prefix_range(SERVICES_PREFIX)
    return _prefix_range(SERVICES_PREFIX + f"{message.namespace}/".encode())


def visible_in_scope(permissions: UserPermissions | None, scope: Scope) -> ServiceFilter | None:
    """Returns the readable services of a watch, or None for all. Raises if there are none."""
    if isinstance(scope, ServiceName):
        permit_service(permissions, scope)
        return None
    return service_filter(permissions, "" if scope == ALL_NAMESPACES else scope)


def visible_in_history(permissions: UserPermissions | None, message: Any) -> ServiceFilter | None:
    """Like `visible_in_scope`, for the name in a history request."""
    if not (message.service or message.id):
        return visible_in_scope(permissions, message.namespace or ALL_NAMESPACES)
    if permissions is not None:
        permissions.read(*_named_range(message))
    return None


def visible_namespaces(permissions: UserPermissions | None, namespaces: list[str]) -> list[str]:
    """Returns the namespaces whose key or any of whose services is readable. Raises if there are
    none."""
    if permissions is None:
        return namespaces
    visible = [
        each
        for each in namespaces
        if permissions.readable.covers(namespace_key(each), b"")
        or may_read_any_service(permissions, each)
    ]
    if not visible:
        permissions.read(*_prefix_range(NAMESPACES_PREFIX))
    return visible


def identity_range(service: ServiceName) -> KeyRange:
    """Returns the keys that a caller must be able to write to obtain a service's identity: those of
    all its instances."""
    return _prefix_range(service_prefix(service))


class RequiredPermission(NamedTuple):
    """The permission that a method requires."""

    writes: bool
    key_range: Callable[[Any], KeyRange]
    """Returns the keys that a request accesses."""


REQUIRED_PERMISSIONS: Final[Mapping[str, RequiredPermission]] = {
    "Deregister": RequiredPermission(True, lambda it: _named_range(it.name)),
    "SetStatus": RequiredPermission(True, lambda it: _named_range(it.name)),
    "Drain": RequiredPermission(True, lambda it: _named_range(it.name)),
    "ConvertChecks": RequiredPermission(True, lambda it: _named_range(it.name)),
    "EndGuard": RequiredPermission(
        True, lambda it: KeyRange(self_preservation_key(service_name(it.service)))
    ),
    "SetSettings": RequiredPermission(
        True, lambda it: KeyRange(settings_key(service_name(it.service)))
    ),
    "CreateNamespace": RequiredPermission(True, lambda it: KeyRange(namespace_key(it.namespace))),
    "DeleteNamespace": RequiredPermission(True, lambda it: KeyRange(namespace_key(it.namespace))),
    "GetInstances": RequiredPermission(
        False,
        lambda it: _prefix_range(service_prefix(service_name(it.service))),
    ),
    "Explain": RequiredPermission(False, lambda it: _named_range(it.name)),
    "GetSettings": RequiredPermission(
        False, lambda it: KeyRange(settings_key(service_name(it.service)))
    ),
}
"""Requirements by method name. Register, the heartbeat methods and the methods that filter their
results check their own keys."""
