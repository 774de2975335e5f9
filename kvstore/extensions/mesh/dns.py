"""The DNS names of the proxies in front of a service.

<service>[.<namespace>].mesh.<zone>    the local sidecar's address for the service
<service>[.<namespace>].lb.<zone>      the gateways that route to the service
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.api.dns_names import DnsNames
from kvstore.api.registry import RegistryApi
from kvstore.extensions.mesh.gateway_hostnames import (
    GATEWAY,
    OPEN_LABEL,
    TCP_LABEL,
    definition_key,
    fixed_port_key,
    ports_in,
)
from kvstore.frontends.dns import records
from kvstore.frontends.dns.answers import (
    ANY,
    SRV,
    AnswerBuilder,
    DnsAnswer,
    InstanceSelection,
    add_records,
)
from kvstore.frontends.dns.authorization import AuthorizedCatalog
from kvstore.frontends.dns.names import NameKind, ParsedName, Zone, packed_address, wire_name
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.names import ADDRESSES_PREFIX, MESH_PREFIX


def add_names(names: DnsNames, registry: RegistryApi) -> None:
    """Adds these names to the main zone of a DNS server."""
    names.add_zone(ZoneWithProxies(names.settings.main.wire, registry, names.catalog))


@dataclass(frozen=True)
class ZoneWithProxies(Zone):
    """The main zone, with the branches `mesh` and `lb`."""

    registry: RegistryApi
    authorized: AuthorizedCatalog

    def parse(self, parts: list[str], wire: bytes) -> ParsedName:
        match parts:
            case ["mesh" | "lb"]:
                return ParsedName(self, NameKind.BRANCH)
            case [service, *namespace, "mesh" | "lb" as branch] if len(namespace) <= 1:
                return ParsedName(
                    self,
                    NameKind.CUSTOM,
                    detail=f"{namespace[0] if namespace else DEFAULT_NAMESPACE}/{service}",
                    fill=self._gateways if branch == "lb" else self._sidecar,
                    # Some applications know only this name, and wait for a service to restart.
                    is_awaited=branch == "lb",
                )
        return super().parse(parts, wire)

    def _sidecar(
        self, builder: AnswerBuilder, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int
    ) -> bool:
        """Adds the address at which sidecars accept traffic for a service, if it has one."""
        service = ServiceName(*parsed.detail.split("/", 1))
        _, address = self.authorized.records(ADDRESSES_PREFIX).get(service, (b"", b""))
        packed = packed_address(address.decode("ascii", "replace"))
        if packed is None or not self.authorized.may_read(service):
            return False
        add_records(answer, kind, [records.address(owner, builder.settings.ttl_s, packed)])
        return True

    def _gateways(
        self, builder: AnswerBuilder, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int
    ) -> bool:
        """Adds the gateways, which accept requests even for a service without healthy instances.
        Gateways in the service's namespace take precedence over those in the default namespace."""
        service = ServiceName(*parsed.detail.split("/", 1))
        resources = self.registry.table(MESH_PREFIX).by_key
        is_defined = (
            self.registry.service(service) is not None or definition_key(service) in resources
        )
        if not is_defined or not self.authorized.may_read(service):
            return False
        gateway = resources.get(fixed_port_key(service))
        port = next(ports_in(gateway.value), 0) if gateway else 0
        for gateway_namespace in dict.fromkeys((service.namespace, DEFAULT_NAMESPACE)):
            labels = (GATEWAY.encode(), gateway_namespace.encode(), b"svc")
            domain = wire_name(labels)[:-1] + parsed.zone.wire
            gateways = parsed._replace(
                service=ServiceName(gateway_namespace, GATEWAY), domain=domain
            )
            found = builder.select(gateways)
            # Clients that resolve a gateway through this zone are internal and have no API key.
            instances = [each for each in found.instances if OPEN_LABEL in each.metadata.items()]
            if port:
                instances = [each for each in found.instances if TCP_LABEL in each.metadata.items()]
            if instances or port:
                found = InstanceSelection(instances, found.ttl_s)
            if found.instances:
                found = builder.page(answer, found, kind)
                answer.service = gateways.service
                if kind in (SRV, ANY):
                    builder.add_srv(answer, found, gateways, owner, port)
                builder.add_addresses(answer, found, parsed.zone, owner, kind)
                return True
        return False
