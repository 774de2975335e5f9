"""Converts instances and nodes to the JSON objects of Consul responses. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from kvstore.extensions.consul.catalog.nodes import ConsulNode, node_id
from kvstore.extensions.consul.checks.states import CheckState, checks_of
from kvstore.extensions.consul.http.body_fields import STORED_DEFINITION
from kvstore.extensions.consul.model.services import (
    service_id_of,
    service_name_of,
    service_of,
    tags_of,
)
from kvstore.model.instances import Instance
from kvstore.registry.catalog_entries import CatalogEntry

Row = dict[str, Any]
_PROXY: Final = {"Mode": "", "MeshGateway": {}, "Expose": {}}


def node_row(node: ConsulNode, datacenter: str) -> Row:
    """Returns a node in the format of `catalog/nodes`."""
    id_, tagged = node.id, dict(node.tagged or {})
    if not node.external:  # a Consul agent sets these itself
        family = "ipv6" if ":" in node.address else "ipv4"
        id_ = id_ or node_id(node.name)
        tagged = tagged or dict.fromkeys(
            ("lan", f"lan_{family}", "wan", f"wan_{family}"), node.address
        )
    return {
        "ID": id_,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": tagged,
        "Meta": dict(node.meta or {}),
        "CreateIndex": max(node.created, 1),
        "ModifyIndex": max(node.revision, 1),
    }


def agent_service(instance: Instance, datacenter: str) -> Row:
    """Returns a service in the format of `agent/services`."""
    return {**service_of(instance), "Datacenter": datacenter}


def service_row(entry: CatalogEntry, node: ConsulNode, datacenter: str) -> Row:
    """Returns a service merged with its node, in the format of `catalog/service`."""
    service = service_of(entry.valid_instance)
    node_fields = node_row(node, datacenter)
    return {
        "ID": node_fields["ID"],
        "Node": node_fields["Node"],
        "Address": node_fields["Address"],
        "Datacenter": datacenter,
        "TaggedAddresses": node_fields["TaggedAddresses"],
        "NodeMeta": node_fields["Meta"],
        "ServiceKind": service.get("Kind", ""),
        "ServiceID": service["ID"],
        "ServiceName": service["Service"],
        "ServiceTags": service["Tags"],
        "ServiceAddress": service["Address"],
        "ServiceTaggedAddresses": service["TaggedAddresses"],
        "ServiceWeights": service["Weights"],
        "ServiceMeta": service["Meta"],
        "ServicePort": service["Port"],
        "ServicePorts": service.get("Ports"),
        "ServiceSocketPath": service.get("SocketPath", ""),
        "ServiceEnableTagOverride": service["EnableTagOverride"],
        "ServiceProxy": service.get("Proxy", _PROXY),
        "ServiceConnect": service.get("Connect", {}),
        "ServiceLocality": service.get("Locality"),
        "CreateIndex": entry.created,
        "ModifyIndex": entry.revision,
    }


def health_row(entry: CatalogEntry, node: ConsulNode, datacenter: str) -> Row:
    """Returns a service, its node and their checks, in the format of `health/service`."""
    return {
        "Node": node_row(node, datacenter),
        "Service": node_service(entry),
        "Checks": [*node_checks(node), *service_checks(entry, node.name)],
    }


def node_service(entry: CatalogEntry) -> Row:
    """Returns a service in the format of `health/service` and `catalog/node`."""
    service = service_of(entry.valid_instance)
    service.setdefault("Proxy", _PROXY)
    service.setdefault("Connect", {})
    return {
        **service,
        "PeerName": "",
        "CreateIndex": entry.created,
        "ModifyIndex": entry.revision,
    }


def node_checks(node: ConsulNode) -> list[Row]:
    """Returns the checks of a node, without those of its services."""
    indexes = max(node.created, 1), max(node.revision, 1)
    return sorted_checks(check_row(each, node.name, indexes) for each in node.check_states())


def service_checks(entry: CatalogEntry, node: str) -> list[Row]:
    """Returns the checks of a service, without those of its node."""
    instance = entry.valid_instance
    service = {
        "ServiceID": service_id_of(instance),
        "ServiceName": service_name_of(instance),
        "ServiceTags": tags_of(instance),
    }
    indexes = entry.created, entry.revision
    return sorted_checks(check_row(each, node, indexes, service) for each in checks_of(instance))


def sorted_checks(rows: Iterable[Row]) -> list[Row]:
    """Returns checks in Consul's order: by node and then by ID, ignoring case."""
    return sorted(rows, key=lambda row: (row["Node"].lower(), row["CheckID"].lower()))


_NO_SERVICE: Final[Mapping[str, Any]] = {"ServiceID": "", "ServiceName": "", "ServiceTags": []}


def check_row(
    state: CheckState,
    node: str,
    indexes: tuple[int, int],
    service: Mapping[str, Any] = _NO_SERVICE,
) -> Row:
    """Returns a check in the format of the health endpoints."""
    check = state.definition
    return {
        "Node": node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": state.status,
        "Notes": check.notes,
        "Output": state.output,
        **service,
        "Type": check.kind,
        "Interval": check.interval,
        "Timeout": check.timeout,
        "ExposedPort": 0,
        "Definition": STORED_DEFINITION.read(check.more) if check.more else {},
        "CreateIndex": indexes[0],
        "ModifyIndex": indexes[1],
    }


_SEVERITY: Final = ("passing", "warning", "critical", "maintenance")


def worst(statuses: Iterable[str]) -> str:
    """Returns the most severe status, in the order passing, warning, critical, maintenance."""
    return max(statuses, key=_SEVERITY.index, default="passing")


def best(statuses: Iterable[str]) -> str:
    """Returns the least severe status."""
    return min(statuses, key=_SEVERITY.index, default="passing")


def worst_of(checks: Sequence[Row]) -> str:
    """Returns the aggregated status of several checks."""
    found = [
        "maintenance" if each["Type"] == "maintenance" else str(each["Status"]) for each in checks
    ]
    return worst(found)
