"""Converts between ZooKeeper's service discovery nodes and registry instances. Performs no I/O.

Two layouts are in use:

    /services/<name>/<id>                 Curator's `ServiceInstance` as JSON. Spring Cloud and
                                          Dubbo 3 add a payload with metadata.
    /dubbo/<interface>/providers/<url>    Dubbo's interface-level provider. The node's name is the
                                          percent-encoded URL, and its data is irrelevant.

What the common instance fields cannot represent is stored in `extra["zookeeper"]`, so that an
imported instance has the payload that its consumers expect.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import unquote_plus, urlsplit

from kvstore.base.parsing.go_values import as_object
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, Status
from kvstore.model.foreign_names import id_of, label_of, short_text
from kvstore.model.instances import Instance, check, encode
from kvstore.model.limits import VALUE_BYTES_MAX
from kvstore.model.names import ValidationError

SERVICES_PATH: Final = "/services"
DUBBO_PATH: Final = "/dubbo"
"""The libraries' default base paths."""

_KEY: Final = "zookeeper"
_SPRING_CLASS: Final = "org.springframework.cloud.zookeeper.discovery.ZookeeperInstance"
_DUBBO_CLASS: Final = "org.apache.dubbo.registry.zookeeper.ZookeeperInstance"
_SPRING_STATUS: Final = "instance_status"
_PAYLOAD_OPTION: Final = "zookeeper-payload"
"""Metadata key with which an instance of another API selects Spring's payload."""
_DUBBO_METADATA: Final = ("application", "release", "dubbo.tag")
"""The URL parameters that become metadata. Others differ by interface, or can be secrets."""
_NODE_NAME: Final = re.compile(r"(?!\.\.?$)[ -.0-~\xa0-\ud7ff\uf900-\uffef]{1,512}")


def from_node(
    path: str, data: bytes, services_path: str = SERVICES_PATH, dubbo_path: str = DUBBO_PATH
) -> Instance | None:
    """Converts a node to a valid instance without a TTL, in the `default` namespace.

    Returns None if the path is in neither layout. Raises `ValidationError`.
    """
    match _below(services_path, path), _below(dubbo_path, path):
        case [name, id_], _:
            return from_curator(name, id_, data)
        case _, [interface, "providers", url]:
            return from_dubbo(interface, url)
    return None


def is_instance_path(
    path: str, services_path: str = SERVICES_PATH, dubbo_path: str = DUBBO_PATH
) -> bool:
    """Returns whether the path is in either layout."""
    return len(_below(services_path, path)) == 2 or (
        len(parts := _below(dubbo_path, path)) == 3 and parts[1] == "providers"
    )


def _below(base: str, path: str) -> list[str]:
    base = base.rstrip("/") + "/"
    return path[len(base) :].split("/") if path.startswith(base) else []


def from_curator(name: str, id_: str, data: bytes) -> Instance:
    """Converts the node `<base>/<name>/<id_>`. Raises `ValidationError`.

    The path determines the service and the ID, as it does for Curator's queries.
    """
    record = _json_object(data)
    address = record.get("address")
    if not isinstance(address, str):
        raise ValidationError(f"address: expected a string, got {address!r:.40}")
    payload = record.get("payload")
    has_metadata = _has_metadata(payload)
    metadata = _strings(payload.get("metadata")) if has_metadata and payload else {}
    is_dubbo = as_object(payload).get("@class") == _DUBBO_CLASS
    ports = {
        port_name: _port(field, record[field])
        for port_name, field in (("dubbo" if is_dubbo else "http", "port"), ("https", "sslPort"))
        if record.get(field) is not None
    }
    is_up = record.get("enabled") is not False and metadata.get(_SPRING_STATUS, "UP") in ("UP", "")
    original = {
        "name": name,
        "id": id_,
        "payload": {**as_object(payload), "metadata": None} if has_metadata else payload,
        "uriSpec": record.get("uriSpec"),
    }
    return _validated(
        Instance(
            namespace=DEFAULT_NAMESPACE,
            service=label_of(name),
            id=id_of(id_),
            address=_host(address),
            ports={port_name: port for port_name, port in ports.items() if port} or {"http": 0},
            zone=short_text(metadata.get("zone", "")),
            version=short_text(metadata.get("version", "")),
            metadata=metadata,
            reported=Status.UP if is_up else Status.OUT_OF_SERVICE,
            extra={_KEY: original},
        )
    )


def from_dubbo(interface: str, node_name: str) -> Instance:
    """Converts the node `<base>/<interface>/providers/<node_name>`. Raises `ValidationError`.

    The service is the application and the ID is `host:port`, as for Dubbo 3's application-level
    nodes. All nodes of one provider process therefore describe the same instance.
    """
    try:
        url = urlsplit(unquote_plus(node_name), allow_fragments=False)
        host, port = url.hostname, url.port
    except ValueError:
        host = port = None  # The error would quote the URL, which can contain a password.
    if not host or not port:
        raise ValidationError("node name is not a percent-encoded URL with a host and a port")
    # Dubbo encodes the URL as a whole, and not its parameters.
    options = dict(each.partition("=")[::2] for each in url.query.split("&"))
    is_up = options.get("disabled") != "true" and options.get("enabled") != "false"
    return _validated(
        Instance(
            namespace=DEFAULT_NAMESPACE,
            service=label_of(options.get("application") or unquote_plus(interface)),
            id=id_of(f"{host}:{port}"),
            address=host,
            ports={label_of(url.scheme or "dubbo"): port},
            zone=short_text(options.get("zone", "")),
            metadata={key: options[key] for key in _DUBBO_METADATA if key in options},
            reported=Status.UP if is_up else Status.OUT_OF_SERVICE,
        )
    )


def is_dubbo_application(instance: Instance) -> bool:
    """Returns whether the instance is from one of Dubbo 3's application-level nodes."""
    return "dubbo.metadata.storage-type" in instance.metadata


def curator_names(
    instance: Instance, is_taken: Callable[[str], object] | None = None
) -> tuple[str, str]:
    """Returns the names of the service's node and the instance's node, as they were registered.

    Outside the `default` namespace, the service's node is `<service>.<namespace>`. The
    registered names are ignored if `is_taken` reports that another namespace has the first one.
    """
    original = instance.extra_object(_KEY)
    name, id_ = original.get("name"), original.get("id")
    # `extra` is untrusted and must not move an instance to another service or ID.
    if (
        isinstance(name, str)
        and isinstance(id_, str)
        and _NODE_NAME.fullmatch(name)
        and _NODE_NAME.fullmatch(id_)
        and InstanceName(DEFAULT_NAMESPACE, label_of(name), id_of(id_)) == instance.name
        and not (is_taken and is_taken(name))
    ):
        return name, id_
    name = instance.service
    if instance.namespace != DEFAULT_NAMESPACE:
        name += f".{instance.namespace}"
    # "." and ".." are valid IDs but not node names. No other ID contains a percent sign.
    return name, "%2E" * len(instance.id) if instance.id in (".", "..") else instance.id


def to_curator(instance: Instance, names: tuple[str, str] | None = None) -> bytes:
    """Converts an instance from any API to the data of its node, by default at `curator_names`.

    The payload is null by default, because a client fails on a class that it does not have, and
    null is valid for every class.
    """
    name, id_ = names or curator_names(instance)
    original = instance.extra_object(_KEY)
    payload = original.get("payload")
    if instance.metadata.get(_PAYLOAD_OPTION) == "spring":
        payload = {"@class": _SPRING_CLASS, "id": id_, "name": name}
    if _has_metadata(payload):
        known = {key: value for key in ("zone", "version") if (value := getattr(instance, key))}
        payload = {**as_object(payload), "metadata": {**known, **instance.metadata}}
    secure = instance.ports.get("https")
    is_secure = next(iter(instance.ports)) == "https"
    address = instance.address
    record = {
        "name": name,
        "id": id_,
        "address": f"[{address}]" if ":" in address else address,
        "port": instance.ports.get("http") if is_secure else instance.port,
        "sslPort": secure,
        "payload": payload,
        "registrationTimeUTC": instance.registered_ms,
        "serviceType": "DYNAMIC",
        # Spring builds each instance's URI from this, and Curator selects https if there is an
        # `sslPort`.
        "uriSpec": original.get("uriSpec") or _uri_spec("ssl-port" if secure else "port"),
    }
    return json.dumps(record, separators=(",", ":")).encode()


def _uri_spec(port: str) -> dict[str, Any]:
    parts = ("scheme", "://", "address", ":", port)
    return {"parts": [{"value": part, "variable": part[0] != ":"} for part in parts]}


def _json_object(data: bytes) -> dict[str, Any]:
    if len(data) > VALUE_BYTES_MAX:
        raise ValidationError(f"data is too large: {len(data)} bytes (limit {VALUE_BYTES_MAX})")
    try:
        record = json.loads(data, parse_constant=str)
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"data is not JSON: {error}") from error
    if not isinstance(record, dict):
        raise ValidationError("data is not a JSON object")
    return record


def _validated(instance: Instance) -> Instance:
    check(instance)
    encode(instance)
    return instance


def _has_metadata(payload: Any) -> bool:
    return as_object(payload).get("@class") in (_SPRING_CLASS, _DUBBO_CLASS)


def _strings(metadata: Any) -> dict[str, str]:
    return {key: value for key, value in as_object(metadata).items() if isinstance(value, str)}


def _port(field: str, value: Any) -> int:
    if type(value) is not int:
        raise ValidationError(f"{field}: expected an integer, got {value!r:.40}")
    return value


def _host(address: str) -> str:
    return address[1:-1] if address.startswith("[") and address.endswith("]") else address
