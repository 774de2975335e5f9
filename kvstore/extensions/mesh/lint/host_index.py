"""Index of existing hosts and workloads, against which resources are checked."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import NamedTuple

from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import workload_entries_of
from kvstore.extensions.mesh.policy.slice_endpoints import as_endpoints
from kvstore.extensions.mesh.policy.workloads import (
    ServiceView,
    Workload,
    WorkloadIndex,
    service_ports,
)
from kvstore.extensions.mesh.resources.common_types import Labels, ServicePort
from kvstore.extensions.mesh.resources.endpoint_slices import targets_of
from kvstore.extensions.mesh.resources.model import MeshResource, group_by_key
from kvstore.extensions.mesh.resources.registry_entries import (
    Endpoint,
    KubernetesService,
    ServiceEntry,
)
from kvstore.model.fields import ServiceName


class KnownHost(NamedTuple):
    """A host with its ports and instances."""

    ports: tuple[ServicePort, ...]
    workloads: tuple[Workload, ...] | None
    """None if the host is resolved through DNS, or if the user may not read it."""


class HostDirectory:
    """An index of all existing hosts."""

    def __init__(
        self,
        policies: Policies,
        services: Iterable[ServiceView],
        may_read: Callable[[ServiceName], bool] | None = None,
    ) -> None:
        self.services = {each.name: each for each in services}
        self._policies = policies
        self.may_read = may_read or (lambda _: True)
        """Whether the user who gets the warnings may read a service."""
        self._namespaces = {each.namespace for each in self.services}

    def lookup(self, host: Host, namespace: str) -> KnownHost | None:
        """Returns a host's ports and workloads, or None if it does not exist for a namespace.

        A service that the user may not read is reported as existing, as at a proxy. That requires a
        namespace with services, so that `example.com` remains unknown.
        """
        service = host.service
        if service and service.namespace in self._namespaces and not self.may_read(service):
            return KnownHost((), None)
        if named := self._policies.kubernetes_by_host.get(host.name):
            return KnownHost(named.spec.ports, (*self._selected_by(named), *self._of_slices(named)))
        own = self._of_service(host.service) if host.service else None
        if own and host.service in self.services:
            return own
        for _, entry in self._policies.entries_by_host.of(host.name):
            if self._policies.ownership.origin_of(entry, host, namespace) is not None:
                return self._of_entry(entry)
        return own

    def within(self, namespace: str) -> WorkloadIndex:
        """Returns the instances and WorkloadEntries in a namespace. An empty namespace means
        all."""
        return self._by_namespace.get(namespace) or WorkloadIndex(())

    def matching(self, namespace: str, labels: Labels) -> tuple[Workload, ...]:
        """Returns the workloads in a namespace that have all these labels."""
        return self.within(namespace).matching(labels)

    @cached_property
    def _by_namespace(self) -> dict[str, WorkloadIndex]:
        registered = [(name.namespace, each.workloads) for name, each in self.services.items()]
        entries = self._policies.workload_entries
        written = [(each.name.namespace, (_workload(each.spec),)) for each in entries]
        found = group_by_key(
            (key, each)
            for namespace, workloads in (*registered, *written)
            for key in {"", namespace}
            for each in workloads
        )
        return {key: WorkloadIndex(workloads) for key, workloads in found.items()}

    def _selected_by(self, named: MeshResource[KubernetesService]) -> Iterable[Workload]:
        spec = named.spec
        if spec.selector:
            return self.matching(named.name.namespace, spec.selector)
        own = self._of_service(spec.host.service) if spec.host.service else None
        return (own and own.workloads) or ()

    def _of_slices(self, named: MeshResource[KubernetesService]) -> Iterable[Workload]:
        slices = [each.spec for each in self._policies.endpoint_slices.get(named.name, ())]
        targets = (each for port in named.spec.ports for each in targets_of(slices, port))
        endpoints = as_endpoints(self._policies, named, targets)
        return {each.address: _workload(each) for each, _ in endpoints}.values()

    def _of_service(self, name: ServiceName) -> KnownHost | None:
        """Returns a service's instances and the WorkloadEntries that name it."""
        service = self.services.get(name)
        added = [
            _workload(each.spec)
            for each in workload_entries_of(self._policies, name.namespace, {"app": name.service})
        ]
        if service is None:
            return KnownHost(service_ports(added), tuple(added)) if added else None
        return KnownHost(service.ports, (*service.workloads, *added))

    def _of_entry(self, entry: MeshResource[ServiceEntry]) -> KnownHost:
        spec = entry.spec
        if spec.workload_selector:
            return KnownHost(
                spec.ports, self.matching(entry.name.namespace, spec.workload_selector)
            )
        if not spec.endpoints:
            return KnownHost(spec.ports, None)
        return KnownHost(spec.ports, tuple(map(_workload, spec.endpoints)))


def _workload(found: Endpoint) -> Workload:
    account = found.service_account if found.has_identity else ""
    return Workload(found.address, found.labels, found.ports, account, found.locality)
