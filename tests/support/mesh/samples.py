"""Sample instances and xDS clients for mesh tests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient, client_of_node
from kvstore.extensions.mesh.resources.common_types import TLS_MODE
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName

IN_MESH = dict((TLS_MODE,))


class FakeService:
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


def services(*instances: Instance) -> Mapping[ServiceName, FakeService]:
    found: dict[ServiceName, FakeService] = {}
    for each in instances:
        found.setdefault(each.name.of, FakeService([])).all.append(each)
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


def sidecar(service: str = "order", identity: str = "/id", **metadata: Any) -> XdsClient:
    """Returns the xDS client of a service's sidecar in zone eu/a."""
    metadata = {"identity": identity, **metadata}
    return client_of_node(f"shop/{service}/1", {"kvstore": metadata}, region="eu", zone="a")


def proxyless_client(service: str = "order", identity: str = "yes") -> XdsClient:
    """Returns the xDS client of a proxyless gRPC instance."""
    metadata = {"kvstore": {"identity": identity}}
    node = f"shop/{service}/1"
    return client_of_node(node, metadata, region="eu", zone="a", dialect=Dialect.GRPC)
