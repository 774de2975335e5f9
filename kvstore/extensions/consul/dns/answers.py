"""Adds Consul's nodes, tagged addresses, weights and prepared queries to DNS answers.

They apply to a Consul service in every zone. A prepared query can override the selection of
instances, their order and the TTL.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from sys import intern
from typing import Any, Final

from kvstore.base.parsing.go_values import json_object
from kvstore.extensions.consul.dns.node_dependencies import NamedNodesDependency
from kvstore.extensions.consul.dns.zone import ConsulZone
from kvstore.extensions.consul.model.instance_data import (
    CONSUL_KEY,
    consul_data,
    consul_status,
    node_address_of,
    node_of,
)
from kvstore.frontends.dns import records
from kvstore.frontends.dns.answers import (
    AAAA,
    ANY,
    CNAME,
    FAR,
    NEAR,
    A,
    AnswerBuilder,
    DnsAnswer,
    InstanceSelection,
    add_alias,
    add_records,
    is_draining,
)
from kvstore.frontends.dns.limits import NAME_BYTES_MAX
from kvstore.frontends.dns.names import NameKind, ParsedName, host_wire, packed_address, wire_name
from kvstore.frontends.dns.reverse import IndexedField
from kvstore.model.fields import Status
from kvstore.model.instances import Instance
from kvstore.model.limits import WEIGHT_MAX
from kvstore.model.names import NODES_PREFIX
from kvstore.model.routability import routable

_ADDRESS_TAGS: Final[Mapping[int, str]] = {A: "lan_ipv4", AAAA: "lan_ipv6"}


def _node_key(name: str) -> bytes | str:
    """Returns a node's lowercase name, in binary form if it is an address."""
    return packed_address(name) or name.lower()


class ConsulAnswerBuilder(AnswerBuilder):
    """Builds answers as Consul does for the instances that its API registered."""

    indexed_fields = (
        *AnswerBuilder.indexed_fields,
        IndexedField("node", _node_key, within=CONSUL_KEY),
    )

    def fill(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        fill = self._fill_node if parsed.target is NameKind.NODE else super().fill
        return fill(answer, parsed, owner, kind) or self._is_tag_suffix(parsed)

    def _is_tag_suffix(self, parsed: ParsedName) -> bool:
        """Returns whether this name is an empty non-terminal. For example, `2.web` exists if `v1.2`
        is a tag."""
        if parsed.target is not NameKind.SERVICE or not parsed.detail or parsed.service is None:
            return False
        service = self.services.service(parsed.service)
        end = f".{parsed.detail}"
        return service is not None and any(
            tag.lower().endswith(end)
            for instance in service.instances()
            if instance.routable
            for tag in instance.tags
        )

    def select(self, parsed: ParsedName) -> InstanceSelection:
        """A prepared query uses its own health criteria."""
        query = parsed.query
        service = self.services.service(parsed.service) if query and parsed.service else None
        if service is None:
            return super().select(parsed)
        found = routable([each for each in service.instances() if query.matches(each)])
        near = next(filter(query.is_near, found), None) if query.near else None
        ttl_s = query.ttl_s
        if ttl_s is None:
            ttl_s = 0 if is_draining(service) else self.ttl_s(found)
        return InstanceSelection(found, ttl_s, node_of(near) if near else "")

    def own_address(self, instance: Instance, kind: int) -> str:
        """Prefers a tagged address."""
        more = consul_data(instance).get("more")
        tagged = more.get("TaggedAddresses") if isinstance(more, dict) else None
        return (tagged and _tagged_address(tagged, kind)) or instance.address

    def address(self, answer: DnsAnswer, instance: Instance, owner: bytes, kind: int) -> str:
        if not instance.extra:
            return instance.address
        address = self.own_address(instance, kind)
        # A Consul service may advertise its own DNS name, which then resolves to its node.
        is_owner = packed_address(address) is None and host_wire(address.lower()) == owner
        has_none = consul_data(instance).get("own") is False and address == instance.address
        if not is_owner and not (has_none and kind in _ADDRESS_TAGS):
            return address
        if not isinstance(answer.basis, NamedNodesDependency):
            answer.basis = NamedNodesDependency(answer.basis)
        node = intern(node_of(instance).lower())  # many cached answers name the same node
        answer.basis.names.append(node)
        return self._node_address(node, kind) or node_address_of(instance)

    def priority(self, instance: Instance, node: str) -> int:
        if node:
            return NEAR if node_of(instance) == node else FAR
        return super().priority(instance, node)

    def weight(self, instance: Instance) -> int:
        """Consul services have a separate weight in the warning state."""
        if instance.extra and consul_status(instance.status) == "critical":
            return 0  # a prepared query ignores the failing check
        if instance.status is Status.DEGRADED and (fields := consul_data(instance)):
            warning = fields.get("warning", 1)
            if type(warning) is int:
                return min(max(warning, 0), WEIGHT_MAX)
        return instance.weight

    def srv_target(
        self, parsed: ParsedName, instance: Instance, address: str, packed: bytes
    ) -> bytes:
        """Prefers the node's name if `address` is taken from the node."""
        is_of_node = consul_data(instance).get("own") is False or address != instance.address
        names_node = is_of_node and isinstance(parsed.zone, ConsulZone)
        node = self._node_name(node_of(instance)) if names_node else None
        return node or super().srv_target(parsed, instance, address, packed)

    def at_address(self, packed: bytes) -> tuple[list[bytes], Iterable[Instance]]:
        """As in Consul, a node hides the services at its address, and health does not matter."""
        nodes = [wire for each in self._nodes_at(packed) if (wire := self._node_name(each))]
        return nodes, [
            each
            for each in self.candidates(packed)
            if (not nodes if consul_data(each) else each.routable)
        ]

    def instance_name(self, instance: Instance, packed: bytes) -> bytes:
        """A service registered through the Consul API gets a name in the Consul domain."""
        if self.settings.consul_domain and consul_data(instance):
            labels = (instance.service, "service", self.settings.datacenter)
            return (
                wire_name([label.encode() for label in labels])[:-1] + self.settings.consul_domain
            )
        return super().instance_name(instance, packed)

    def _fill_node(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        """Adds the addresses of a node, identified by its name or by the address of its
        instances."""
        packed = packed_address(parsed.detail)
        addresses = dict.fromkeys(
            node_address_of(each)
            for each in self.candidates(packed or parsed.detail)
            if node_of(each).lower() == parsed.detail
        )
        fields = self._node(parsed.detail)
        if (fields or addresses) and (stored := self._node_address(parsed.detail, kind)):
            addresses = {stored: None}
        ttl_s = self.settings.ttl_s
        found = [each for text in addresses if (each := packed_address(text)) is not None]
        add_records(answer, kind, [records.address(owner, ttl_s, each) for each in found])
        hosts = [] if found else [each for text in addresses if (each := host_wire(text))]
        if hosts and kind in (A, AAAA, CNAME, ANY):
            add_alias(answer, owner, ttl_s, hosts)
        about = [records.txt(owner, ttl_s, [text]) for text in node_txt(fields)]
        add_records(answer, kind, about)
        if about and kind != ANY:
            answer.additional.update(dict.fromkeys(found, about))
        return bool(addresses)

    def _node(self, name: str) -> Mapping[str, Any]:
        """Returns the record of a node, given its lowercase name."""
        key, value = self.services.records(NODES_PREFIX).get(name, (b"", b"{}"))
        return json_object(value) if self.services.may_read_key(key) else {}

    def _node_address(self, name: str, kind: int) -> str:
        """Returns a node's current address, or "" if it has no record. The DNS user must be able to
        read the node or one of its instances, whose copy of the address can be outdated."""
        _, value = self.services.records(NODES_PREFIX).get(name, (b"", b"{}"))
        return node_address(json_object(value), kind)

    def _node_name(self, node: str) -> bytes | None:
        """Returns a node's DNS name, or None if it has none or is named after its address."""
        name = host_wire(f"{node}.node.{self.settings.datacenter}")
        if not self.settings.consul_domain or not name or packed_address(node) is not None:
            return None
        full_name = name[:-1] + self.settings.consul_domain
        return full_name.lower() if len(full_name) <= NAME_BYTES_MAX else None

    def _nodes_at(self, address: bytes) -> list[str]:
        """Returns the lowercase names of the nodes that have this binary address."""
        text = str(ip_address(address))
        # Searching the stored JSON is much faster than parsing every node.
        quoted = f'"{text}"'.encode()
        nodes = self.services.records(NODES_PREFIX)
        names = [name for name, (_, value) in nodes.items() if quoted in value]
        return sorted(name for name in names if self._node(name).get("address") == text)


def node_txt(fields: Mapping[str, Any]) -> list[str]:
    """Formats node metadata as TXT strings. As in Consul, keys starting with `rfc1035-` yield only
    the value, and backquotes are otherwise doubled (RFC 1464)."""
    meta = fields.get("meta")
    return [
        str(text) if name.lower().startswith("rfc1035-") else f"{name}={text}".replace("`", "``")
        for name, text in (meta.items() if isinstance(meta, dict) else ())
    ]


def _tagged_address(tagged: Any, kind: int) -> str:
    """Returns the address for A or AAAA queries in a node's or service's `TaggedAddresses`, or
    ""."""
    found = tagged.get(_ADDRESS_TAGS.get(kind)) if isinstance(tagged, dict) else None
    address = found.get("Address") if isinstance(found, dict) else found
    return address if isinstance(address, str) else ""


def node_address(node: Mapping[str, Any], kind: int) -> str:
    """Returns the address in a stored node for a query type, preferring a tagged address."""
    address = _tagged_address(node.get("tagged"), kind) or node.get("address")
    return address if isinstance(address, str) else ""
