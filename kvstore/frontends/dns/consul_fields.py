"""Derives addresses, names and weights from the fields that only Consul registrations have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from dns.rdatatype import RdataType

from kvstore.frontends.dns.limits import NAME_BYTES_MAX
from kvstore.frontends.dns.names import Zone, ZoneKind, host_wire, packed_address
from kvstore.model.instances import Instance, Status, consul_data, consul_status, node_of
from kvstore.model.limits import WEIGHT_MAX

_ADDRESS_TAGS: Final[Mapping[int, str]] = {RdataType.A: "lan_ipv4", RdataType.AAAA: "lan_ipv6"}


def _tagged_address(tagged: Any, kind: int) -> str:
    """Returns the address for A or AAAA queries in a node's or service's `TaggedAddresses`, or
    ""."""
    found = tagged.get(_ADDRESS_TAGS.get(kind)) if isinstance(tagged, dict) else None
    address = found.get("Address") if isinstance(found, dict) else found
    return address if isinstance(address, str) else ""


def instance_address(instance: Instance, kind: int) -> str:
    """Returns an instance's address for a query type, preferring a tagged address."""
    more = consul_data(instance).get("more")
    tagged = more.get("TaggedAddresses") if isinstance(more, dict) else None
    return (tagged and _tagged_address(tagged, kind)) or instance.address


def inherits_address(instance: Instance, address: str, kind: int) -> bool:
    """Returns whether the node's tagged addresses take precedence over `address`."""
    has_none = consul_data(instance).get("own") is False and address == instance.address
    return has_none and kind in _ADDRESS_TAGS


def node_address(node: Mapping[str, Any], kind: int) -> str:
    """Returns the address in a stored node for a query type, preferring a tagged address."""
    address = _tagged_address(node.get("tagged"), kind) or node.get("address")
    return address if isinstance(address, str) else ""


def node_name(zone: Zone, node: str) -> bytes | None:
    """Returns a node's DNS name, or None if it has none or is named after its address."""
    name = host_wire(f"{node}.node.{zone.datacenter}")
    if zone.kind is not ZoneKind.CONSUL or name is None or packed_address(node) is not None:
        return None
    full_name = name[:-1] + zone.wire
    return full_name.lower() if len(full_name) <= NAME_BYTES_MAX else None


def node_target(zone: Zone, instance: Instance, address: str) -> bytes | None:
    """Returns the node's DNS name as the SRV target, if `address` is taken from the node."""
    if consul_data(instance).get("own") is False or address != instance.address:
        return node_name(zone, node_of(instance))
    return None


def srv_weight(instance: Instance) -> int:
    """Returns an instance's weight. Consul services have a separate weight in the warning state."""
    status = instance.status
    if consul_status(status) == "critical":  # a prepared query ignores the failing check
        return 0
    if status is Status.DEGRADED and (fields := consul_data(instance)):
        warning = fields.get("warning", 1)
        if type(warning) is int:
            return min(max(warning, 0), WEIGHT_MAX)
    return instance.weight
