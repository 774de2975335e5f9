"""Validates namespace, service and instance names, and defines the registry's key layout.

/kvstore/services/<namespace>/<service>/<id>   an instance, on its own lease
/kvstore/settings/<namespace>/<service>        optional service settings
/kvstore/guards/<namespace>/<service>          exists while self-preservation is active
/kvstore/namespaces/<namespace>                a namespace other than `default`
/kvstore/checkers/<member id>                  a member that runs agentless checks
/kvstore/tls-checkers/<member id>              such a member that supports TLS settings
/kvstore/extended-checkers/<member id>         such a member that supports all check settings
/kvstore/mesh/<kind>/<namespace>/<name>        a mesh resource (see kvstore/extensions/mesh)
/kvstore/addresses/<namespace>/<service>       the service's sidecar address in 127.0.0.0/8,
                                               the same on every host
/kvstore/gateway/                              API keys, plans and quotas
                                               (see kvstore/extensions/mesh/quotas/names.py)
/kvstore/consul/catalog/nodes/<node>           a Consul node record
"""

from __future__ import annotations

import re
from binascii import a2b_qp
from functools import lru_cache
from string import ascii_letters, ascii_lowercase, digits
from typing import Any, Final
from urllib.parse import quote, unquote

from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, ServiceName, service_name
from kvstore.model.limits import INSTANCE_ID_CHARS_MAX, LABEL_CHARS_MAX, SERVICE_NAME_CACHE_SIZE

__all__ = (
    "ADDRESSES_PREFIX",
    "CHECKERS_PREFIX",
    "CONSUL_CATALOG_PREFIX",
    "DEFAULT_NAMESPACE",
    "EXTENDED_CHECKERS_PREFIX",
    "MESH_PREFIX",
    "NAMESPACES_PREFIX",
    "NODES_PREFIX",
    "SELF_PRESERVATION_PREFIX",
    "SERVICES_PREFIX",
    "SETTINGS_PREFIX",
    "TLS_CHECKERS_PREFIX",
    "InstanceName",
    "ServiceName",
    "ValidationError",
    "address_key",
    "check_instance_id",
    "check_label",
    "check_service",
    "checker_key",
    "checker_of_key",
    "instance_key",
    "is_instance_id",
    "is_label",
    "namespace_key",
    "namespace_of_key",
    "new_instance_name",
    "node_key",
    "node_of_key",
    "self_preservation_key",
    "service_of_key",
    "service_prefix",
    "settings_key",
    "split_key",
)

SERVICES_PREFIX: Final = b"/kvstore/services/"
SETTINGS_PREFIX: Final = b"/kvstore/settings/"
SELF_PRESERVATION_PREFIX: Final = b"/kvstore/guards/"
NAMESPACES_PREFIX: Final = b"/kvstore/namespaces/"
CHECKERS_PREFIX: Final = b"/kvstore/checkers/"
TLS_CHECKERS_PREFIX: Final = b"/kvstore/tls-checkers/"
EXTENDED_CHECKERS_PREFIX: Final = b"/kvstore/extended-checkers/"
"""Members of 1.1.0 assign some checks only to members that have this key and the previous one."""
MESH_PREFIX: Final = b"/kvstore/mesh/"
ADDRESSES_PREFIX: Final = b"/kvstore/addresses/"
CONSUL_CATALOG_PREFIX: Final = b"/kvstore/consul/catalog/"
NODES_PREFIX: Final = b"/kvstore/consul/catalog/nodes/"

_LABEL_CHARS: Final = ascii_lowercase + digits + "-"
_INSTANCE_ID_CHARS: Final = ascii_letters + digits + "._:-"
_new_tuple: Final[Any] = tuple.__new__


class ValidationError(ValueError):
    """A value is not valid for the registry. The message is returned to the client."""


class TooLargeError(ValidationError):
    """A record exceeds the size limit of a stored value."""


def is_label(name: str) -> bool:
    """Returns whether `name` is a DNS label in lowercase."""
    return (
        0 < len(name) <= LABEL_CHARS_MAX
        and not name.strip(_LABEL_CHARS)
        and not (name.startswith("-") or name.endswith("-"))
    )


def is_instance_id(name: str) -> bool:
    """Returns whether `name` is a valid instance ID."""
    return 0 < len(name) <= INSTANCE_ID_CHARS_MAX and not name.strip(_INSTANCE_ID_CHARS)


def check_label(name: str, what: str) -> str:
    """Returns `name` if it is a DNS label, and otherwise raises `ValidationError`. `what` names its
    kind in the message."""
    if not name:
        raise ValidationError(f"{what} name is required")
    if len(name) > LABEL_CHARS_MAX:
        raise ValidationError(
            f"{what} name {_preview(name)} is too long: {len(name)} characters (limit "
            f"{LABEL_CHARS_MAX})"
        )
    if not is_label(name):
        raise ValidationError(
            f"{what} name {_preview(name)} is not a DNS label: use lower-case letters, digits and "
            "inner hyphens"
        )
    return name


def check_service(namespace: str, service: str) -> None:
    """Raises ValidationError unless both are DNS labels."""
    check_label(namespace, "namespace")
    check_label(service, "service")


def check_instance_id(name: str) -> str:
    """Returns `name` if it is a valid instance ID, and otherwise raises `ValidationError`."""
    if not name:
        raise ValidationError("instance ID is required")
    if len(name) > INSTANCE_ID_CHARS_MAX:
        raise ValidationError(
            f"instance ID {_preview(name)} is too long: {len(name)} characters (limit "
            f"{INSTANCE_ID_CHARS_MAX})"
        )
    if not is_instance_id(name):
        raise ValidationError(
            f"invalid instance ID {_preview(name)}: use only letters, digits and . _ : -"
        )
    return name


def _preview(name: str) -> str:
    return repr(name if len(name) <= LABEL_CHARS_MAX else name[:LABEL_CHARS_MAX] + "…")


def new_instance_name(namespace: str, service: str, id_: str) -> InstanceName:
    """Like `InstanceName(...)`, whose constructor is interpreted even in the compiled build."""
    name: InstanceName = _new_tuple(InstanceName, (namespace, service, id_))
    return name


def instance_key(name: InstanceName) -> bytes:
    return SERVICES_PREFIX + f"{name.namespace}/{name.service}/{name.id}".encode()


def service_prefix(name: ServiceName) -> bytes:
    """Returns the key prefix of a service's instances."""
    return SERVICES_PREFIX + f"{name.namespace}/{name.service}/".encode()


def settings_key(name: ServiceName) -> bytes:
    return SETTINGS_PREFIX + f"{name.namespace}/{name.service}".encode()


def self_preservation_key(name: ServiceName) -> bytes:
    """Returns the key of a service's self-preservation record."""
    return SELF_PRESERVATION_PREFIX + f"{name.namespace}/{name.service}".encode()


def address_key(name: ServiceName) -> bytes:
    """Returns the key of a service's sidecar address."""
    return ADDRESSES_PREFIX + f"{name.namespace}/{name.service}".encode()


def namespace_key(namespace: str) -> bytes:
    """Returns the key that declares a namespace."""
    return NAMESPACES_PREFIX + namespace.encode()


def split_key(key: bytes) -> InstanceName:
    """Parses an instance key. Raises `ValidationError`."""
    before, _, id_ = key.rpartition(b"/")
    service = _service_before(before)
    if service is None or not id_.isascii():
        raise ValidationError(f"key {key!r:.200} is not <namespace>/<service>/<instance id>")
    return new_instance_name(service.namespace, service.service, check_instance_id(id_.decode()))


@lru_cache(maxsize=SERVICE_NAME_CACHE_SIZE)
def _service_before(key: bytes) -> ServiceName | None:
    """Parses an instance key without its ID. Returns None unless it has exactly two components."""
    parts = _parts(key, SERVICES_PREFIX)
    if len(parts) != 2:
        return None
    check_service(*parts)
    return service_name(parts[0], parts[1])


def service_of_key(key: bytes, prefix: bytes) -> ServiceName:
    """Parses a per-service key under `prefix`. Raises `ValidationError`."""
    parts = _parts(key, prefix)
    if len(parts) != 2:
        raise ValidationError(f"key {key!r:.200} is not <namespace>/<service>")
    check_service(*parts)
    return ServiceName(*parts)


def namespace_of_key(key: bytes) -> str:
    """Parses a namespace key. Raises `ValidationError`."""
    parts = _parts(key, NAMESPACES_PREFIX)
    if len(parts) != 1:
        raise ValidationError(f"key {key!r:.200} is not a namespace key")
    return check_label(parts[0], "namespace")


def node_key(name: str) -> bytes:
    """Returns the key of a Consul node record. The name is percent-encoded, because it may contain
    slashes."""
    return NODES_PREFIX + quote(name, safe="", errors="surrogateescape").encode()


_QUOTED: Final = re.compile(r"(?:%[0-9A-F][0-9A-F]|[A-Za-z0-9_.~-]+)*+")


def node_of_key(key: bytes) -> str:
    """Returns the node name in a node record's key."""
    name = key.removeprefix(NODES_PREFIX).decode("ascii", "replace")
    if "%" in name and _QUOTED.fullmatch(name):
        # Quoted-printable differs only in its escape character, and is decoded in C.
        return a2b_qp(name.replace("%", "=")).decode(errors="surrogateescape")
    return unquote(name, errors="surrogateescape")


def checker_key(member_id: int, prefix: bytes = CHECKERS_PREFIX) -> bytes:
    """Returns the key with which a member announces that it runs checks."""
    return prefix + f"{member_id:x}".encode()


def checker_of_key(key: bytes) -> int:
    """Returns the member ID in a key under which a member announces that it runs health checks.

    Raises `ValidationError`.
    """
    (text,) = _parts(key, CHECKERS_PREFIX) if key.count(b"/") == 3 else ("",)
    if not re.fullmatch(r"[0-9a-f]{1,16}", text):
        raise ValidationError(f"key {key!r:.200} does not contain a member ID")
    return int(text, 16)


def _parts(key: bytes, prefix: bytes) -> list[str]:
    try:
        return key.removeprefix(prefix).decode().split("/")
    except UnicodeDecodeError as error:
        raise ValidationError(f"key {key!r:.200} is not UTF-8") from error
