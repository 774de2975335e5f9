"""Sample instances and xDS clients for mesh tests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from kvstore.mesh.envoy.askers import Asker, Dialect, asker_of_node
from kvstore.mesh.envoy.world import TLS_MODE
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName

IN_MESH = dict((TLS_MODE,))


class Some:
    """A minimal registry service."""

    def __init__(self, instances: Iterable[Instance]) -> None:
        self.all = list(instances)

    def instances(self) -> Iterator[Instance]:
        return iter(self.all)


def instance(service: str, number: int, place: str, version: str = "", **more: Any) -> Instance:
    """Builds an instance with an address that identifies it. `place` is region/zone."""
    region, _, zone = place.partition("/")
    address = f"10.0.{sum(service.encode()) % 250}.{number}"
    fields: dict[str, Any] = {"ports": {"main": 8080}, "metadata": IN_MESH, **more}
    return Instance(
        "shop", service, f"{service}-{number}", address, region=region, zone=zone, version=version,
        **fields,
    )  # fmt: skip


def services(*instances: Instance) -> Mapping[ServiceName, Some]:
    found: dict[ServiceName, Some] = {}
    for each in instances:
        found.setdefault(each.name.of, Some([])).all.append(each)
    return found


SHOP = services(
    instance("payment", 1, "eu/a", "v1"),
    instance("payment", 2, "eu/b", "v1"),
    instance("payment", 3, "us/a", "v2"),
    instance("payment", 4, "asia/a", "v2"),
    instance("order", 1, "eu/a"),
    instance("cart", 1, "eu/a"),
    instance("database", 1, "eu/a", ports={"tcp": 5432}),
)


def sidecar(service: str = "order", identity: str = "/id", **told: Any) -> Asker:
    """Returns the xDS client of a service's sidecar in zone eu/a."""
    told = {"identity": identity, **told}
    return asker_of_node(f"shop/{service}/1", {"kvstore": told}, region="eu", zone="a")


def grpc_program(service: str = "order", identity: str = "yes") -> Asker:
    """Returns the xDS client of a proxyless gRPC instance."""
    told = {"kvstore": {"identity": identity}}
    node = f"shop/{service}/1"
    return asker_of_node(node, told, region="eu", zone="a", dialect=Dialect.GRPC)
