"""Maps registry RPCs to keys. A user may make a call if they could access those keys through the
etcd API.

Registering an instance writes its key, and querying instances reads the keys of their service.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.doors.grpc.services.registry_messages import instance_name, scope_of, service_name
from kvstore.model.names import (
    NAMESPACES_PREFIX,
    SERVICES_PREFIX,
    ServiceName,
    guard_key,
    instance_key,
    namespace_key,
    service_prefix,
    settings_key,
)
from kvstore.registry.feeds import ALL_NAMESPACES

__all__ = ("NEEDS", "Need", "Needed", "need_to_be", "need_to_watch")


class Need(NamedTuple):
    """A key or key range, as in etcd requests."""

    key: bytes
    range_end: bytes = b""


def _below(prefix: bytes) -> Need:
    """Returns the range of all keys with this prefix."""
    return Need(prefix, prefix[:-1] + bytes((prefix[-1] + 1,)))


def _services(namespace: str, prefix: str = "") -> Need:
    if namespace in ("", ALL_NAMESPACES):
        return _below(SERVICES_PREFIX)
    return _below(SERVICES_PREFIX + f"{namespace}/{prefix}".encode())


def _about(message: Any) -> Need:
    """Returns the keys of the named instance, service or namespace, or of all services."""
    if message.id:
        return Need(instance_key(instance_name(message)))
    if message.service:
        return _below(service_prefix(service_name(message)))
    return _services(message.namespace)


def need_to_watch(message: Any) -> Need:
    """Returns the keys that a watch reads. Raises Invalid."""
    scope = scope_of(message)
    if isinstance(scope, ServiceName):
        return _below(service_prefix(scope))
    return _services(scope)


def need_to_be(service: ServiceName) -> Need:
    """Returns the keys that a caller must be able to write to obtain a service's identity: those of
    all its instances."""
    return _below(service_prefix(service))


class Needed(NamedTuple):
    """The permission that a method requires."""

    writes: bool
    need: Callable[[Any], Need]
    """Returns the keys that a request accesses."""


NEEDS: Final[Mapping[str, Needed]] = {
    "Deregister": Needed(True, lambda it: _about(it.name)),
    "SetStatus": Needed(True, lambda it: _about(it.name)),
    "Drain": Needed(True, lambda it: _about(it.name)),
    "EndGuard": Needed(True, lambda it: Need(guard_key(service_name(it.service)))),
    "SetSettings": Needed(True, lambda it: Need(settings_key(service_name(it.service)))),
    "CreateNamespace": Needed(True, lambda it: Need(namespace_key(it.namespace))),
    "DeleteNamespace": Needed(True, lambda it: Need(namespace_key(it.namespace))),
    "GetInstances": Needed(
        False,
        lambda it: _below(service_prefix(service_name(it.service))),
    ),
    "ListServices": Needed(False, lambda it: _services(it.namespace, it.prefix)),
    "Ack": Needed(False, lambda it: need_to_watch(it.service)),
    "Explain": Needed(False, lambda it: _about(it.name)),
    "History": Needed(False, lambda it: _about(it.name)),
    "GetSettings": Needed(False, lambda it: Need(settings_key(service_name(it.service)))),
    "ListNamespaces": Needed(False, lambda _: _below(NAMESPACES_PREFIX)),
}
"""Requirements by method name. Register and the heartbeat methods check their own keys."""
