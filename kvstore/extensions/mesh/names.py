"""Host names, resource names and storage keys.

    /kvstore/mesh/<kind>/<namespace>/<name>    one resource as compact JSON; the kind is lowercase

`payment`, `payment.shop`, `payment.shop.svc` and `payment.shop.svc.cluster.local` are the same
host, regardless of the mesh's domain.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.extensions.mesh.limits import HOST_CHARS_MAX
from kvstore.model.checks.addresses import is_ip
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.names import MESH_PREFIX, ValidationError, check_label

RESOURCE_NAME_CHARS_MAX: Final = 253
HOST_CACHE_SIZE: Final = 65_536
"""Number of parsed host names to cache, at about 300 bytes each."""

DOMAIN: Final = "cluster.local"
"""The default domain of service names. Resources may use it even if the mesh has another domain."""
ROOT_NAMESPACE: Final = "istio-system"
"""Resources without a selector in this namespace apply to the whole mesh."""

_RESOURCE_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")
_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_WILD = re.compile(r"\*[a-z0-9-]{0,62}")


class Host(NamedTuple):
    """A fully qualified host name in lowercase."""

    name: str
    """`payment.shop.svc.cluster.local`, `api.example.com`, `10.0.0.1`, `*.example.com`, `*`."""
    service: ServiceName | None = None
    """The corresponding registry service, or None for an external host or a wildcard."""

    @property
    def is_pattern(self) -> bool:
        """Whether it is a wildcard."""
        return self.name.startswith("*")

    def __str__(self) -> str:
        """Returns the short, human-readable name."""
        return f"{self.service.service}.{self.service.namespace}" if self.service else self.name


class ResourceName(NamedTuple):
    """The namespace and name of a resource."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


MESH: Final = ResourceName("", "mesh")
"""The reserved gateway name for all mesh clients, with or without a sidecar."""


class Scope(NamedTuple):
    """The context in which short names are resolved."""

    namespace: str = DEFAULT_NAMESPACE
    """The default namespace."""
    domain: str = DOMAIN
    foreign: frozenset[str] = frozenset()
    """Two-label hosts declared by ServiceEntries. Without this, `httpbin.org` would be the service
    `httpbin` in the namespace `org`."""


DEFAULT_SCOPE: Final = Scope()


def host_of_service(name: ServiceName, domain: str = DOMAIN) -> Host:
    """Returns the service's fully qualified host name."""
    return Host(f"{name.service}.{name.namespace}.svc.{domain}", name)


def identity_of(service: ServiceName, domain: str = DOMAIN) -> str:
    """Returns a service's SPIFFE ID. The service account has the same name as the service."""
    return f"spiffe://{domain}/ns/{service.namespace}/sa/{service.service}"


def normalized_host(text: str) -> str:
    """Returns a host name in lowercase and without a trailing dot."""
    return text.lower().removesuffix(".")


@lru_cache(maxsize=HOST_CACHE_SIZE)
def parse_host(text: str, scope: Scope) -> Host:
    """Parses a host name and resolves it in a scope. Raises `ValidationError`.

    Cached, because every client's resources name the same hosts.
    """
    name = normalized_host(text)
    if is_ip(name) and name.isprintable():  # the zone of an IPv6 address can be any text
        return Host(name)
    _check_host(name, text)
    labels = name.split(".")
    if name in scope.foreign:
        return Host(name)
    if name.startswith("*"):
        own = f".{DOMAIN}"
        return Host(f"{name.removesuffix(own)}.{scope.domain}" if name.endswith(own) else name)
    if len(labels) == 1:
        return _service_host(name, scope.namespace, text, scope)
    if len(labels) == 2:
        return _service_host(labels[0], labels[1], text, scope)
    for end in (".svc", f".svc.{scope.domain}", f".svc.{DOMAIN}"):
        front = name.removesuffix(end).split(".")
        if name.endswith(end) and len(front) == 2:
            return _service_host(front[0], front[1], text, scope)
    return Host(name)


def _service_host(service: str, namespace: str, text: str, scope: Scope) -> Host:
    try:
        check_label(service, "service")
        check_label(namespace, "namespace")
    except ValidationError as error:
        raise ValidationError(f"invalid host {text!r:.100}: {error}") from None
    return host_of_service(ServiceName(namespace, service), scope.domain)


def _check_host(name: str, text: str) -> None:
    if not name or len(name) > HOST_CHARS_MAX:
        raise ValidationError(
            f"invalid host: must have 1 to {HOST_CHARS_MAX} characters, not {len(name)}"
        )
    first, *others = name.split(".")
    if not (_LABEL.fullmatch(first) or _WILD.fullmatch(first)):
        raise ValidationError(
            f"invalid host {text!r:.100}: use letters, digits and hyphens between dots; only the "
            "first label may contain a *"
        )
    for label in others:
        if not _LABEL.fullmatch(label):
            raise ValidationError(
                f"invalid host {text!r:.100}: {label!r:.70} is not a valid DNS label"
            )
    if others and others[-1].isdigit():
        raise ValidationError(f"{text!r:.100} is neither an IP address nor a host name")


def covers(pattern: str, name: str) -> bool:
    """Returns whether a host pattern matches a name. A leading `*` matches any prefix."""
    if not pattern.startswith("*"):
        return pattern == name
    return name.endswith(pattern[1:]) and (name != pattern[1:] or pattern == "*")


def check_resource_name(name: str) -> str:
    """Validates and returns a resource name. Raises `ValidationError`."""
    if len(name) > RESOURCE_NAME_CHARS_MAX:
        raise ValidationError(
            f"name is too long: {len(name)} characters (maximum {RESOURCE_NAME_CHARS_MAX})"
        )
    if not _RESOURCE_NAME.fullmatch(name):
        raise ValidationError(
            f"invalid name {name!r:.100}: use lowercase letters, digits, hyphens and dots, and "
            "start and end with a letter or digit"
        )
    return name


def resource_key(kind: str, name: ResourceName) -> bytes:
    """Returns the key under which a resource is stored."""
    return MESH_PREFIX + f"{kind.lower()}/{name.namespace}/{name.name}".encode()


def resource_of_key(key: bytes) -> tuple[str, ResourceName]:
    """Returns the lowercase kind and the name in a key. Raises `ValidationError`."""
    try:
        parts = key.removeprefix(MESH_PREFIX).decode().split("/")
    except UnicodeDecodeError as error:
        raise ValidationError(f"invalid key {key!r:.200}: not UTF-8") from error
    if len(parts) != 3 or not key.startswith(MESH_PREFIX):
        raise ValidationError(f"invalid key {key!r:.200}: expected <kind>/<namespace>/<name>")
    kind, namespace, name = parts
    check_label(namespace, "namespace")
    return kind, ResourceName(namespace, check_resource_name(name))
