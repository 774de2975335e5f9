"""Maps registry RPCs to keys. A user may make a call if they could access those keys through the
etcd API.

Registering an instance writes its key, and querying instances reads the keys of their service.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.frontends.grpc.services.registry_messages import instance_name, scope_of, service_name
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
from kvstore.registry.watch.feeds import ALL_NAMESPACES


class KeyRange(NamedTuple):
    """A key or key range, as in etcd requests."""

    key: bytes
    range_end: bytes = b""


def _prefix_range(prefix: bytes) -> KeyRange:
    """Returns the range of all keys with this prefix."""
    return KeyRange(prefix, prefix[:-1] + bytes((prefix[-1] + 1,)))


def _services(namespace: str, prefix: str = "") -> KeyRange:
    if namespace in ("", ALL_NAMESPACES):
        return _prefix_range(SERVICES_PREFIX)
    return _prefix_range(SERVICES_PREFIX + f"{namespace}/{prefix}".encode())


def _named_range(message: Any) -> KeyRange:
    """Returns the keys of the named instance, service or namespace, or of all services."""
    if message.id:
        return KeyRange(instance_key(instance_name(message)))
    if message.service:
        return _prefix_range(service_prefix(service_name(message)))
    return _services(message.namespace)


def watch_range(message: Any) -> KeyRange:
    """Returns the keys that a watch reads. Raises ValidationError."""
    scope = scope_of(message)
    if isinstance(scope, ServiceName):
        return _prefix_range(service_prefix(scope))
    return _services(scope)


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
    "ListServices": RequiredPermission(False, lambda it: _services(it.namespace, it.prefix)),
    "Ack": RequiredPermission(False, lambda it: watch_range(it.service)),
    "Explain": RequiredPermission(False, lambda it: _named_range(it.name)),
    "History": RequiredPermission(False, lambda it: _named_range(it.name)),
    "GetSettings": RequiredPermission(
        False, lambda it: KeyRange(settings_key(service_name(it.service)))
    ),
    "ListNamespaces": RequiredPermission(False, lambda _: _prefix_range(NAMESPACES_PREFIX)),
}
"""Requirements by method name. Register and the heartbeat methods check their own keys."""
