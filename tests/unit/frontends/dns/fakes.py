"""A fake catalog, and a helper that sends queries to a responder backed by it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import dns.message
import dns.rrset

from kvstore.api.dns_names import DnsNames
from kvstore.extensions.consul.dns import add_zone
from kvstore.extensions.mesh.dns import add_names
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.settings import make_settings
from kvstore.model.instances import Instance, encode
from kvstore.model.names import (
    ADDRESSES_PREFIX,
    DEFAULT_NAMESPACE,
    MESH_PREFIX,
    InstanceName,
    ServiceName,
)
from kvstore.registry.catalog import CatalogEntry, Delta, Service
from kvstore.registry.catalog_tables import KeyTable, TableSpec
from tests.support.fake_catalog import FollowedCatalog

__all__ = ("ResponderHarness", "FakeCatalog", "instance")


def instance(id_: str = "payment-1", address: str = "10.0.1.6", **fields: Any) -> Instance:
    more: dict[str, Any] = {
        "namespace": "default",
        "service": "payment",
        "ports": {"http": 8080},
        "ttl_s": 30,
        **fields,
    }
    return Instance(id=id_, address=address, **more)


class FakeCatalog(FollowedCatalog):
    """A fake `kvstore.registry.catalog.Catalog`."""

    def __init__(self, *instances: Instance) -> None:
        super().__init__()
        self.revision = 1
        self.ready = True
        self.namespaces = {DEFAULT_NAMESPACE}
        self.addresses = {
            ServiceName("default", "payment"): "127.83.12.1",
            ServiceName("team", "mail"): "no address",
        }
        self.documents = KeyTable(TableSpec(MESH_PREFIX))
        self.nodes: dict[str, tuple[bytes, bytes]] = {}
        self.nodes_version = 0
        self.put(*instances)

    def table(self, prefix: bytes) -> KeyTable:
        if prefix == MESH_PREFIX:
            return self.documents
        table = KeyTable(TableSpec(prefix))
        if prefix == ADDRESSES_PREFIX:
            table.by_name = {name: (b"", ip.encode()) for name, ip in self.addresses.items()}
        else:
            table.by_name, table.version = self.nodes, self.nodes_version
        return table

    def put(self, *instances: Instance) -> None:
        self.write(*((each.name, encode(each)) for each in instances))

    def write(self, *values: tuple[InstanceName, bytes]) -> None:
        """Stores raw values."""
        deltas = []
        self.revision += 1
        for name, value in values:
            service = self.services.setdefault(name.of, Service(name.of))
            after = CatalogEntry(name, value, self.revision, 0)
            deltas.append(Delta(self.revision, service.entries.get(name.id), after, None))
            service.entries[name.id] = after
            service.revision = self.revision
        self.publish(*deltas)

    def remove(self, name: InstanceName) -> None:
        self.revision += 1
        service = self.services[name.of]
        before = service.entries.pop(name.id)
        service.revision = self.revision
        if not service.entries:
            del self.services[name.of]
        self.publish(Delta(self.revision, before, None, None))

    def service(self, name: ServiceName) -> Service | None:
        return self.services.get(name)

    def entries(self, name: ServiceName) -> list[CatalogEntry]:
        service = self.services.get(name)
        return list(service.entries.values()) if service is not None else []

    def service_revision(self, name: ServiceName) -> int:
        service = self.services.get(name)
        return service.revision if service is not None else self.revision

    def entry(self, name: InstanceName) -> CatalogEntry | None:
        service = self.services.get(name.of)
        return service.entries.get(name.id) if service is not None else None

    def has_namespace(self, namespace: str) -> bool:
        return namespace in self.namespaces

    def service_names(self, namespace: str) -> list[ServiceName]:
        return sorted(name for name in self.services if name.namespace == namespace)

    def knows_namespace(self, namespace: str) -> bool:
        return namespace in self.namespaces or any(
            name.namespace == namespace for name in self.services
        )


def names_of(responder: Responder) -> DnsNames:
    """Returns what extensions use to add names to a responder that has no server."""
    server: Any = SimpleNamespace(settings=responder._settings, responder=responder)
    return DnsNames(server)


class ResponderHarness:
    """A responder with Consul's and the mesh's names, backed by a fake catalog. Background jobs run
    only on request."""

    def __init__(self, catalog: FakeCatalog, **settings: Any) -> None:
        self.catalog = catalog
        self.counts = DnsCounters()
        self.jobs: list[Iterator[None]] = []
        more: Mapping[str, Any] = {"ttl_s": 5, "consul_domain": "consul", **settings}
        created = make_settings(
            more.get("zone", "kv.local"), **{k: more[k] for k in more if k != "zone"}
        )
        self.responder = Responder(created, catalog, self.jobs.append, self.counts)  # type: ignore[arg-type]
        names = names_of(self.responder)
        add_zone(names)
        add_names(names, catalog)  # type: ignore[arg-type]
        self.responder.start()
        self.work()

    def work(self) -> None:
        """Runs all pending background jobs."""
        while self.jobs:
            for _ in self.jobs.pop(0):
                pass

    def send(self, message: bytes, *, udp: bool = True) -> bytes | None:
        """Sends a raw message and returns the raw response."""
        response = self.responder.respond(message, udp=udp)
        if isinstance(response, Deferred):
            assert self.responder.when_loaded(response, lambda: None)
            self.work()
            response = self.responder.respond(message, udp=udp)
        assert not isinstance(response, Deferred)
        return response

    def query(self, name: str, kind: str = "A", *, udp: bool = False, **how: Any) -> Any:
        """Sends a query and returns the response parsed by dnspython."""
        query = dns.message.make_query(name, kind, **how)
        wire = self.send(query.to_wire(), udp=udp)
        assert wire is not None
        response = dns.message.from_wire(wire)
        assert query.is_response(response)
        return response

    def text(self, name_and_type: str, **how: Any) -> str:
        """Resolves `<name> <type>` and returns the response as text, with sorted records."""
        name, _, kind = name_and_type.partition(" ")
        response = self.query(name, kind or "A", **how)
        lines = [dns.rcode.to_text(response.rcode())]
        for title, section in (
            ("", response.answer),
            ("authority ", response.authority),
            ("additional ", response.additional),
        ):
            lines += sorted(f"{title}{line}" for each in section for line in str(each).split("\n"))
        return "\n".join(lines)
