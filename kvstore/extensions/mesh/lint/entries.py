"""Warnings about ServiceEntries and WorkloadEntries: hosts that shadow a registered service,
selectors that match nothing, and unused endpoints."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, describe_label_values, format_list
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import ServicePort, matches_labels
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.registry_entries import Endpoint, ServiceEntry
from kvstore.model.fields import ServiceName

_UNIX_PREFIX = "unix:"


def check_entries(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about ServiceEntries and WorkloadEntries."""
    for entry in policies.service_entries:
        yield from _check_hosts(entry, directory)
        if entry.spec.workload_selector:
            yield from _check_selector(entry, directory)
    for each in policies.workload_entries:
        yield from _check_workload(each, policies, directory)


def _check_hosts(
    resource: MeshResource[ServiceEntry], directory: HostDirectory
) -> Iterator[LintWarning]:
    """Warns if an entry shadows a service: `payment.shop` is a registered service unless an entry
    declares it as a host."""
    for at, host in enumerate(resource.spec.hosts):
        service, _, namespace = host.name.partition(".")
        if ServiceName(namespace, service) in directory.services:
            text = (
                f"{host.name} is also a registered service, which this entry shadows wherever it "
                "applies"
            )
            yield LintWarning(resource, f"spec.hosts[{at}]", text)


def _check_selector(
    resource: MeshResource[ServiceEntry], directory: HostDirectory
) -> Iterator[LintWarning]:
    spec, namespace = resource.spec, resource.name.namespace
    found = directory.matching(namespace, spec.workload_selector)
    if not found:
        seen = describe_label_values(spec.workload_selector, directory.within(namespace))
        text = (
            f"selector matches no instance or WorkloadEntry in {namespace}, so requests fail; "
            f"{seen}"
        )
        yield LintWarning(resource, "spec.workloadSelector", text)
    if spec.is_external and (with_identity := [each.id for each in found if each.identity]):
        text = (
            "traffic is plaintext because the hosts are external, although "
            f"{format_list(with_identity)} can use mutual TLS; set location: MESH_INTERNAL"
        )
        yield LintWarning(resource, "spec.location", text)


def _check_workload(
    resource: MeshResource[Endpoint], policies: Policies, directory: HostDirectory
) -> Iterator[LintWarning]:
    endpoint, namespace = resource.spec, resource.name.namespace
    ports = list(_selecting(resource, policies))
    app = endpoint.labels.get("app", "")
    if not ports and ServiceName(namespace, app) not in directory.services:
        text = (
            f"entry is unused: no ServiceEntry in {namespace} selects its labels, and service "
            f"{app} is not registered"
        )
        yield LintWarning(resource, "spec.labels", text if app else text.rpartition(",")[0])
    names = {port.name for each in ports for port in each}
    if ports and (unknown := endpoint.ports.keys() - names):
        text = f"no resource that selects this entry has a port {format_list(sorted(unknown))}"
        yield LintWarning(
            resource, "spec.ports", f"{text}; available ports: {format_list(sorted(names))}"
        )
    if endpoint.address.startswith(_UNIX_PREFIX) and any(len(each) > 1 for each in ports):
        yield LintWarning(
            resource, "spec.address", "the Unix socket receives the traffic of all ports"
        )


def _selecting(
    resource: MeshResource[Endpoint], policies: Policies
) -> Iterator[tuple[ServicePort, ...]]:
    """Yields the ports of each resource that selects a WorkloadEntry."""
    labels, namespace = resource.spec.labels, resource.name.namespace
    for entry in policies.service_entries:
        selector = entry.spec.workload_selector
        if selector and entry.name.namespace == namespace and matches_labels(selector, labels):
            yield entry.spec.ports
    for service in policies.kubernetes_services:
        selector = service.spec.selector or {"app": service.name.name}
        if service.name.namespace == namespace and matches_labels(selector, labels):
            yield service.spec.ports
