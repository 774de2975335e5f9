"""Services and instances as policies see them: with labels, ports and identities."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvstore.mesh.entries import NOWHERE, Place
from kvstore.mesh.names import identity_of
from kvstore.mesh.shapes import Labels, ServicePort, protocol_of, usual_ports
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName

__all__ = (
    "ServiceView",
    "Workload",
    "identity_of",
    "labels_of",
    "service_ports",
    "service_view",
    "workload_of",
)

_TRUE: Final = "true"


def labels_of(instance: Instance) -> Labels:
    """Returns the labels of an instance: `app` is the service, `version` its version, and each tag
    has the value `true`. Metadata win over these."""
    return {
        "app": instance.service,
        **({"version": instance.version} if instance.version else {}),
        **dict.fromkeys(instance.tags, _TRUE),
        **instance.metadata,
    }


class Workload(NamedTuple):
    """An instance, or an endpoint of a ServiceEntry."""

    id: str
    labels: Labels
    ports: Mapping[str, int]
    """The ports as callers know them, by name. The first is the main one."""
    identity: str = ""
    """The identity in its certificate. If it is empty, the instance is not part of the mesh, and
    calls to it are plain."""
    place: Place = NOWHERE
    address: str = ""
    """The address of a registered instance."""


@dataclass(frozen=True, slots=True)
class ServiceView:
    """A service with its instances."""

    name: ServiceName
    workloads: tuple[Workload, ...] = ()

    @property
    def ports(self) -> tuple[ServicePort, ...]:
        """The ports of all instances, as callers know them."""
        return service_ports(self.workloads)


def service_ports(workloads: Iterable[Workload]) -> tuple[ServicePort, ...]:
    """Returns the ports of all these workloads, as callers know them."""
    found: dict[int, ServicePort] = {}
    for each in workloads:
        for name, number in each.ports.items():
            if number:
                found.setdefault(number, ServicePort(number, name, protocol_of(name)))
    return tuple(found.values())


def workload_of(instance: Instance, identity: str = "") -> Workload:
    """Converts an instance of the registry."""
    place = Place(instance.region, instance.zone)
    ports = usual_ports(instance.ports, instance.metadata)
    return Workload(instance.id, labels_of(instance), ports, identity, place, instance.address)


def service_view(
    name: ServiceName, instances: Iterable[Instance], identities: Mapping[str, str]
) -> ServiceView:
    """Converts a service of the registry. `identities` has the identities of its instances that are
    in the mesh."""
    return ServiceView(
        name, tuple(workload_of(each, identities.get(each.id, "")) for each in instances)
    )
