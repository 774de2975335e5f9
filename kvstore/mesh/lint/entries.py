"""Warns about ServiceEntries and WorkloadEntries: hosts that are services of the registry, labels
that fit nothing, and endpoints that nobody calls."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.mesh.entries import Endpoint, ServiceEntry
from kvstore.mesh.lint.advice import Advice, listed, seen_values
from kvstore.mesh.lint.directory import Directory
from kvstore.mesh.model import Document
from kvstore.mesh.policies import Policies
from kvstore.mesh.shapes import ServicePort, fits
from kvstore.model.names import ServiceName

__all__ = ("check_entries",)

_FILE = "unix:"


def check_entries(policies: Policies, directory: Directory) -> Iterator[Advice]:
    """Yields all warnings about hosts and endpoints that documents add."""
    for entry in policies.service_entries:
        yield from _check_hosts(entry, directory)
        if entry.spec.workload_selector:
            yield from _check_selector(entry, directory)
    for each in policies.workload_entries:
        yield from _check_workload(each, policies, directory)


def _check_hosts(document: Document[ServiceEntry], directory: Directory) -> Iterator[Advice]:
    """Warns if an entry hides a service: `payment.shop` is one until an entry says that it is a
    host elsewhere."""
    for at, host in enumerate(document.spec.hosts):
        service, _, namespace = host.name.partition(".")
        if ServiceName(namespace, service) in directory.services:
            text = f"{host.name} is a service of the registry, which this hides in all documents"
            yield Advice(document, f"spec.hosts[{at}]", text)


def _check_selector(document: Document[ServiceEntry], directory: Directory) -> Iterator[Advice]:
    spec, place = document.spec, document.name.namespace
    found = directory.matching(place, spec.workload_selector)
    if not found:
        seen = seen_values(spec.workload_selector, directory.within(place))
        text = f"it fits no instance and no WorkloadEntry in {place}, so that calls fail; {seen}"
        yield Advice(document, "spec.workloadSelector", text)
    if spec.is_external and (proving := [each.id for each in found if each.identity]):
        text = (
            f"calls are plain, though {listed(proving)} can prove an identity: the hosts count as "
            "external; write location: MESH_INTERNAL"
        )
        yield Advice(document, "spec.location", text)


def _check_workload(
    document: Document[Endpoint], policies: Policies, directory: Directory
) -> Iterator[Advice]:
    endpoint, place = document.spec, document.name.namespace
    ports = list(_selecting(document, policies))
    app = endpoint.labels.get("app", "")
    if not ports and ServiceName(place, app) not in directory.services:
        text = (
            f"nobody knows it: no ServiceEntry in {place} selects its labels, and the registry has "
            f"no service {app}"
        )
        yield Advice(document, "spec.labels", text if app else text.rpartition(",")[0])
    names = {port.name for each in ports for port in each}
    if ports and (unknown := endpoint.ports.keys() - names):
        text = f"no document that selects it has a port {listed(sorted(unknown))}"
        yield Advice(document, "spec.ports", f"{text}; there are {listed(sorted(names))}")
    if endpoint.address.startswith(_FILE) and any(len(each) > 1 for each in ports):
        yield Advice(document, "spec.address", "a socket file gets the calls to all ports alike")


def _selecting(
    document: Document[Endpoint], policies: Policies
) -> Iterator[tuple[ServicePort, ...]]:
    """Returns the ports of each document that chooses a WorkloadEntry."""
    labels, place = document.spec.labels, document.name.namespace
    for entry in policies.service_entries:
        selector = entry.spec.workload_selector
        if selector and entry.name.namespace == place and fits(selector, labels):
            yield entry.spec.ports
    for service in policies.kubernetes_services:
        selector = service.spec.selector or {"app": service.name.name}
        if service.name.namespace == place and fits(selector, labels):
            yield service.spec.ports
