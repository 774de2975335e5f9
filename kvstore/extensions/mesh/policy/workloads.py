"""Services and instances as seen by policies: labels, ports and identities."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from kvstore.extensions.mesh.resources.common_types import (
    Labels,
    ServicePort,
    application_ports,
    matchable_labels,
    matches_labels,
    protocol_of,
)
from kvstore.extensions.mesh.resources.registry_entries import NO_LOCALITY, Locality
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance

_TRUE: Final = "true"


def labels_of(instance: Instance) -> Labels:
    """Returns an instance's labels: `app` (the service), `version`, and each tag with the value
    `true`. Metadata overrides these."""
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
    """The ports by name, as callers address them. The first is the main port."""
    identity: str = ""
    """The identity in its certificate. If empty, the instance is outside the mesh and is reached in
    plaintext."""
    locality: Locality = NO_LOCALITY
    address: str = ""
    """The address of a registered instance."""


@dataclass(frozen=True, slots=True)
class ServiceView:
    """A service with its instances."""

    name: ServiceName
    workloads: tuple[Workload, ...] = ()

    @property
    def ports(self) -> tuple[ServicePort, ...]:
        """The ports of all instances, as callers address them."""
        return service_ports(self.workloads)


def service_ports(workloads: Iterable[Workload]) -> tuple[ServicePort, ...]:
    """Returns the union of the workloads' ports, as callers address them."""
    ports: dict[int, ServicePort] = {}
    for each in workloads:
        for name, number in each.ports.items():
            if number:
                ports.setdefault(number, ServicePort(number, name, protocol_of(name)))
    return tuple(ports.values())


def workload_of(instance: Instance, identity: str = "") -> Workload:
    """Converts a registered instance to a `Workload`."""
    locality = Locality(instance.region, instance.zone)
    ports = application_ports(instance.ports, instance.metadata)
    return Workload(instance.id, labels_of(instance), ports, identity, locality, instance.address)


def service_view(
    name: ServiceName, instances: Iterable[Instance], identities: Mapping[str, str]
) -> ServiceView:
    """Converts a registered service to a `ServiceView`. `identities` maps the IDs of its mesh
    instances to their identities."""
    return ServiceView(
        name, tuple(workload_of(each, identities.get(each.id, "")) for each in instances)
    )


class WorkloadIndex:
    """A set of workloads indexed by label.

    Large deployments have a policy per service. Checking each against every instance would block a
    member for many seconds per `mesh apply` with a thousand services.
    """

    def __init__(self, workloads: Iterable[Workload]) -> None:
        self.workloads = tuple(workloads)

    def matching(self, labels: Labels) -> tuple[Workload, ...]:
        """Returns the workloads that have all these labels, in their original order."""
        if not labels:
            return self.workloads
        fewest = min((self.by(name).get(value, ()) for name, value in labels.items()), key=len)
        return tuple(each for each in fewest if matches_labels(labels, each.labels))

    def by(self, label: str) -> Mapping[str, Sequence[Workload]]:
        """Returns the workloads that have this label, grouped by its value."""
        return self._index.get(label, {})

    @cached_property
    def _index(self) -> dict[str, dict[str, list[Workload]]]:
        index: dict[str, dict[str, list[Workload]]] = {}
        for workload in self.workloads:
            for name, value in matchable_labels(workload.labels):
                index.setdefault(name, {}).setdefault(value, []).append(workload)
        return index
