"""Converts between Consul service definitions and registry instances. Performs no I/O.

A service is the JSON object that the Consul API returns:

    {"ID": "web-1", "Service": "web", "Tags": ["v1"], "Address": "10.0.0.1", "Port": 8080,
     "Meta": {"zone": "a"}, "Weights": {"Passing": 1, "Warning": 1}, …}

Values are stored in the instance's own fields where possible, so that every API sees them. Values
that have no such field, or exceed its limits, are stored in `extra["consul"]`:

    node     the service's node; Consul service IDs are unique only per node
    at       the node's address, if it is neither the node's name nor the instance's address
    id       the service ID
    name     the service name, if it is not a DNS label
    agent    true if `kvstore agent run` registered the service from a definition file
    file_tags    the tags in that file, if the catalog may override them
    own      false if the service has no address and uses the node's
    tags, meta, warning, more        all tags, all of Meta, Weights.Warning, and other fields

Instances registered through other APIs have no such data. Their node is their address, and all
other fields are derived.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from kvstore.extensions.consul.http.body_fields import STORED_SERVICE
from kvstore.extensions.consul.model.instance_data import CONSUL_KEY, consul_data, consul_string
from kvstore.model import limits
from kvstore.model.checks.addresses import is_ip
from kvstore.model.fields import DEFAULT_NAMESPACE, Status
from kvstore.model.foreign_names import id_of, label_of, short_text
from kvstore.model.instances import Instance, Reason
from kvstore.model.names import ValidationError

_VERBATIM_FIELDS: Final = (
    "Kind",
    "TaggedAddresses",
    "Ports",
    "EnableTagOverride",
    "SocketPath",
    "Proxy",
    "Connect",
    "Locality",
)
"""Fields that are stored verbatim."""
_META_FIELDS: Final = ("zone", "region", "version")
"""Instance fields that are mapped to and from Consul's Meta."""


def instance_of(service: Mapping[str, Any], node: str, node_address: str = "") -> Instance:
    """Converts a service on a node to an instance. Raises `ValidationError`.

    Register the result with `portless=True`, because Consul services need no port, and with
    `lasting` set unless it will receive heartbeats.
    """
    node_address = node_address or node
    name = _text(service, "Service")
    if not name:
        raise ValidationError("service name is required")
    id_ = _text(service, "ID") or name
    own_address = _text(service, "Address")
    address = own_address or node_address
    meta = {key: _of(str, value, "Meta") for key, value in _map(service, "Meta").items()}
    tags = [_of(str, tag, "Tags") for tag in _of(list, service.get("Tags") or [], "Tags")]
    weights = _map(service, "Weights")
    passing = _of(int, weights.get("Passing", 1), "Weights")
    warning = _of(int, weights.get("Warning", 1), "Weights")
    ports = _ports(service)
    port = next(iter(ports.values()))
    tags_taken = _tags_that_fit(tags)
    meta_taken = _meta_that_fits(meta)
    locality = _map(service, "Locality")
    more = _more(service, own_address, port)
    data: dict[str, Any] = {"node": node, "id": id_}
    if node_address not in (node, address):
        data["at"] = node_address
    label = label_of(name)
    if label != name:
        data["name"] = name
    if not own_address:
        data["own"] = False
    if len(tags_taken) != len(tags):
        data["tags"] = tags
    if len(meta_taken) != len(meta):
        data["meta"] = meta
    if warning != 1:
        data["warning"] = warning
    if more:
        data["more"] = more
    return Instance(
        namespace=DEFAULT_NAMESPACE,
        service=label,
        id=instance_id(node, id_),
        address=address,
        ports=ports,
        zone=short_text(locality.get("Zone") or meta.get("zone", "")),
        region=short_text(locality.get("Region") or meta.get("region", "")),
        version=short_text(meta.get("version", "")),
        weight=passing,
        tags=tuple(tags_taken),
        metadata=meta_taken,
        extra={CONSUL_KEY: data},
    )


def service_of(instance: Instance) -> dict[str, Any]:
    """Converts an instance to a Consul service definition."""
    data = consul_data(instance)
    address = "" if data.get("own") is False else instance.address
    meta = data.get("meta")
    warning = data.get("warning")
    more = data.get("more")
    service: dict[str, Any] = {
        "ID": service_id_of(instance),
        "Service": service_name_of(instance),
        "Tags": tags_of(instance),
        "Meta": {**meta, **instance.metadata}  # another API may have changed the metadata
        if isinstance(meta, dict) and _are_strings(meta.values())
        else _meta_of(instance, own="node" in data),
        "Port": instance.port,
        "Address": address,
        "TaggedAddresses": _tagged(address, instance.port),
        "Weights": {
            "Passing": instance.weight,
            "Warning": warning if type(warning) is int and abs(warning) < 2**63 else 1,
        },
        "EnableTagOverride": False,
    }
    if isinstance(more, dict):
        valid = STORED_SERVICE.read(more)
        tagged = service["TaggedAddresses"] | valid.get("TaggedAddresses", {})
        service.update(valid, TaggedAddresses=tagged)
    return service


def tags_of(instance: Instance) -> list[str]:
    """Returns all tags of a service, including those that exceed the registry's limits."""
    tags = consul_data(instance).get("tags")
    return tags if isinstance(tags, list) and _are_strings(tags) else list(instance.tags)


def with_overridden_tags(requested: Instance, instance: Instance, now_ms: int) -> Instance:
    """Returns a service from a definition file after a catalog write of `requested`.

    Only its tags can change, and only with `enable_tag_override`. A Consul agent reverts the rest.
    """
    if not service_of(instance)["EnableTagOverride"] or tags_of(requested) == tags_of(instance):
        return instance
    extra = {**instance.extra, CONSUL_KEY: {**consul_data(instance), "tags": tags_of(requested)}}
    reason = Reason("updated", instance.reason.text)
    return instance.changed(reason, now_ms, tags=requested.tags, extra=extra)


def instance_id(node: str, service_id: str) -> str:
    """Returns the registry ID of a service on a node."""
    return id_of(f"{node}:{service_id}")


def service_id_of(instance: Instance) -> str:
    """Returns the Consul service ID."""
    return consul_string(instance, "id") or instance.id


def service_name_of(instance: Instance) -> str:
    """Returns the service name as it was registered."""
    return consul_string(instance, "name") or instance.service


def status_of(checks: Iterable[str]) -> Status:
    """Returns the status implied by the worst of these check states, or UP if there are none."""
    worst = Status.UP
    for word in checks:
        if word == "warning":
            worst = Status.DEGRADED
        elif word != "passing":
            return Status.DOWN
    return worst


# ---- helpers -------------------------------------------------------------------------------------

_TYPE_NAMES: Final[Mapping[type, str]] = {str: "a string", int: "an integer", list: "a list"}


def _of[T](kind: type[T], value: Any, field: str) -> T:
    if type(value) is not kind:
        raise ValidationError(f"{field}: expected {_TYPE_NAMES[kind]}")
    return value


def _are_strings(data: Iterable[Any]) -> bool:
    return all(type(each) is str for each in data)


def _text(service: Mapping[str, Any], field: str) -> str:
    return _of(str, service.get(field) or "", field)


def _map(service: Mapping[str, Any], field: str) -> dict[str, Any]:
    found = service.get(field) or {}
    if not isinstance(found, dict):
        raise ValidationError(f"{field}: expected an object")
    return found


def _ports(service: Mapping[str, Any]) -> dict[str, int]:
    """Returns the ports by name, the main port first. That is the default in `Ports`, or otherwise
    its first entry."""
    port = _of(int, service.get("Port") or 0, "Port")
    data: list[dict[str, Any]] = _of(list, service.get("Ports") or [], "Ports")
    if not data:
        return {"main": port}
    if not all(isinstance(each, dict) for each in data):
        raise ValidationError("Ports: expected an object for each port")
    numbers = {_text(each, "Name"): _of(int, each.get("Port") or 0, "Port") for each in data}
    if "" in numbers or len(numbers) != len(data):
        raise ValidationError("Ports: each port needs a unique name")
    defaults = [_text(each, "Name") for each in data if each.get("Default")]
    if len(defaults) > 1:
        raise ValidationError(
            f"Ports: {len(defaults)} ports are marked as default; at most one is allowed"
        )
    main = next(iter(defaults or numbers))
    if port not in (0, numbers[main]):
        raise ValidationError(
            f"Port {port} conflicts with the default port {numbers[main]} in Ports; specify only "
            "one"
        )
    ports = {label_of(main): numbers[main]}
    for name, number in numbers.items():
        ports.setdefault(label_of(name), number)
    return ports


def _tags_that_fit(tags: list[str]) -> list[str]:
    fitting = [tag for tag in tags if len(tag) <= limits.TAG_CHARS_MAX]
    return fitting[: limits.TAGS_MAX]


def _meta_that_fits(meta: Mapping[str, str]) -> dict[str, str]:
    left = limits.METADATA_BYTES_MAX
    fitting = {}
    for key, value in meta.items():
        size = len(f"{key}{value}".encode("utf-8", "replace"))
        if size <= left:
            left -= size
            fitting[key] = value
    return fitting


def _meta_of(instance: Instance, *, own: bool) -> dict[str, str]:
    """Returns the metadata. For instances from other APIs, adds the fields that Consul lacks."""
    meta = dict(instance.metadata)
    if not own:
        for field in _META_FIELDS:
            if text := getattr(instance, field):
                meta.setdefault(field, text)
    return meta


def _more(service: Mapping[str, Any], address: str, port: int) -> dict[str, Any]:
    """Returns the remaining fields that have non-default values."""
    more = {
        field: service[field]
        for field in _VERBATIM_FIELDS
        if field in service and _is_set(service[field])
    }
    tagged = _map(more, "TaggedAddresses")
    derived = _tagged(address, port) if tagged else {}
    own = {name: each for name, each in tagged.items() if derived.get(name) != each}
    if own:
        more["TaggedAddresses"] = own
    else:
        more.pop("TaggedAddresses", None)
    return more


def _is_set(value: Any) -> bool:
    """Returns whether a value is not empty or zero, recursively."""
    if isinstance(value, dict):
        return any(map(_is_set, value.values()))
    return bool(value)


def _tagged(address: str, port: int) -> dict[str, Any]:
    """Returns the default tagged addresses of a service that has an IP address."""
    if not is_ip(address):
        return {}
    family = "ipv6" if ":" in address else "ipv4"
    endpoint = {"Address": address, "Port": port}
    return {f"lan_{family}": endpoint, f"wan_{family}": endpoint}
