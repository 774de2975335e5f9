"""Warnings about EndpointSlices that get no traffic or that weaken a service's encryption."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list
from kvstore.extensions.mesh.names import host_of_service
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.slice_endpoints import as_endpoints
from kvstore.extensions.mesh.resources.common_types import TLS_MODE, Protocol
from kvstore.extensions.mesh.resources.endpoint_slices import (
    SERVICE_NAME_LABEL,
    EndpointSlice,
    targets_of,
)
from kvstore.extensions.mesh.resources.model import MeshResource, of_kind
from kvstore.extensions.mesh.resources.registry_entries import KubernetesService
from kvstore.model.fields import ServiceName

_LABELS = "metadata.labels"


def check_endpoint_slices(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about EndpointSlices."""
    for each in of_kind(policies.resources, EndpointSlice):
        name = ServiceName(each.name.namespace, each.spec.service)
        service = policies.kubernetes_by_host.get(host_of_service(name, policies.domain).name)
        if not name.service:
            text = f"the label {SERVICE_NAME_LABEL} is missing, so the endpoints get no traffic"
            yield LintWarning(each, _LABELS, text)
        elif service is None:
            text = f"Service {name} not found, so the endpoints get no traffic; apply the Service"
            yield LintWarning(each, _LABELS, text)
        else:
            yield from _check_ports(each, service)
            yield from _check_encryption(each, service, policies, directory)


def _check_ports(
    resource: MeshResource[EndpointSlice], service: MeshResource[KubernetesService]
) -> Iterator[LintWarning]:
    if resource.spec.endpoints and not resource.spec.ports:
        yield LintWarning(
            resource, "ports", "the slice has no ports, so the endpoints get no traffic"
        )
    for at, own in enumerate(resource.spec.ports if service.spec.ports else ()):
        port = next((each for each in service.spec.ports if own.serves(each)), None)
        if port is None and own.number:
            names = format_list(repr(each.name) for each in service.spec.ports)
            text = f"{service} has no {own.transport} port {own.name!r}; its ports are {names}"
            yield LintWarning(resource, f"ports[{at}]", text)
        elif port and own.app_protocol not in (None, port.protocol) and not own.upgrades(port):
            text = f"{service} specifies {port.protocol} for this port, which takes precedence"
            yield LintWarning(resource, f"ports[{at}].appProtocol", text)


def _check_encryption(
    resource: MeshResource[EndpointSlice],
    service: MeshResource[KubernetesService],
    policies: Policies,
    directory: HostDirectory,
) -> Iterator[LintWarning]:
    if resource.spec.has_identity:
        return
    ports = service.spec.ports or resource.spec.own_ports()
    ports = tuple(each for each in ports if each.protocol is not Protocol.UDP)
    targets = (each for port in ports for each in targets_of([resource.spec], port))
    accounts = {each.service_account for each, _ in as_endpoints(policies, service, targets)}
    remedy = f"label the slice {': '.join(TLS_MODE)} if they have that identity"
    if required := accounts - {""}:
        text = (
            f"a STRICT PeerAuthentication requires mutual TLS as {format_list(required)} from these"
        )
        yield LintWarning(resource, "endpoints", f"{text} endpoints, or requests fail; {remedy}")
    known = directory.lookup(service.spec.host, service.name.namespace)
    secure = [each.id for each in (known and known.workloads) or () if each.identity]
    if "" in accounts and secure:
        text = (
            f"clients use plaintext for these endpoints, although {format_list(secure)} of "
            f"{service.spec.host} use mutual TLS; apply a STRICT PeerAuthentication to prevent "
            "that"
        )
        yield LintWarning(resource, "endpoints", text)
