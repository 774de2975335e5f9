"""Warnings about resources that reach beyond their namespace, and so take effect only in part."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from kvstore.extensions.mesh.gateway_api.merging import CLOSED
from kvstore.extensions.mesh.lint.gateway import running_gateways, serving
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning
from kvstore.extensions.mesh.names import MESH, ROOT_NAMESPACE, Host
from kvstore.extensions.mesh.policy.gateway_trust import TRUSTED_KEY
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import (
    claims_addresses,
    forbidden_service,
    is_forbidden_host,
)
from kvstore.extensions.mesh.resources.common_types import is_visible
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource, of_kind
from kvstore.extensions.mesh.resources.registry_entries import ServiceEntry
from kvstore.extensions.mesh.resources.routing import VirtualService
from kvstore.extensions.mesh.resources.settings import MeshSettings
from kvstore.extensions.mesh.resources.traffic import DestinationRule

_OTHERS: Final = "the other callers' namespaces"
_FORBIDDEN: Final = (
    "gateways send no traffic to another namespace's service without a ReferenceGrant there"
)
_DECLARED: Final = (
    f"a ServiceEntry in the gateway's namespace or in {ROOT_NAMESPACE} that declares the host and "
    "the port"
)


def check_ownership(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about the reach of resources."""
    callers = {name.namespace for name in directory.services}
    for service in of_kind(policies.resources, VirtualService):
        for at, host in enumerate(service.spec.hosts if MESH in service.spec.gateways else ()):
            yield from _check_host(service, f"spec.hosts[{at}]", host, callers, policies)
    for entry in policies.service_entries:
        for at, host in enumerate(entry.spec.hosts):
            yield from _check_host(entry, f"spec.hosts[{at}]", host, callers, policies)
        exported = _exported_to(entry.spec.export_to, callers) if entry.spec.addresses else ()
        if not all(claims_addresses(policies, entry, each) for each in exported):
            yield _only_own_callers(entry, "spec.addresses", "the addresses", _OTHERS)
    for rule in policies.destination_rules:
        if rule.spec.host.service and not rule.spec.workload_selector:
            yield from _check_host(rule, "spec.host", rule.spec.host, callers, policies)
    yield from _check_exposed(policies, directory)
    for settings in of_kind(policies.resources, MeshSettings):
        if settings.name.namespace != ROOT_NAMESPACE:
            text = f"ignored: mesh-wide settings apply only in {ROOT_NAMESPACE}"
            yield LintWarning(settings, "", text)


def _exported_to(export_to: tuple[str, ...], callers: Collection[str]) -> Collection[str]:
    """Returns the namespaces that an `exportTo` means, given those that have callers."""
    return callers if "*" in export_to else [each for each in export_to if each != "~"]


def _check_host(
    resource: MeshResource[VirtualService | DestinationRule | ServiceEntry],
    field: str,
    host: Host,
    callers: Collection[str],
    policies: Policies,
) -> Iterator[LintWarning]:
    service = policies.ownership.service_of(host)
    owner = service.namespace if service else ""
    exported = _exported_to(resource.spec.export_to, [*callers, owner] if owner else callers)
    if any(policies.ownership.origin_of(resource, host, each) is None for each in exported):
        yield _only_own_callers(resource, field, str(host), owner or _OTHERS)


def _only_own_callers(resource: AnyResource, field: str, subject: str, owner: str) -> LintWarning:
    text = (
        f"for {subject}, this applies only to callers in {resource.name.namespace}; set exportTo: "
        f'["."] if that is intended, or ask {owner} for a ReferenceGrant'
    )
    return LintWarning(resource, field, text, redacted=text)


def _check_exposed(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Warns about gateway routes to services that their namespace may not expose."""
    running = running_gateways(directory)
    for gateway in policies.gateways:
        processes = serving(gateway, running) or [Caller(gateway.name.namespace, {})]
        distinct = {(it.namespace, it.labels.get(TRUSTED_KEY, "")): it for it in processes}
        for resource in policies.routes_by_gateway.get(gateway.name, ()):
            for _, process in sorted(distinct.items()):
                if is_visible(resource.spec.export_to, process.namespace):
                    yield from _forbidden_routes(resource, process, policies)


def _forbidden_routes(
    resource: MeshResource[VirtualService], gateway: Caller, policies: Policies
) -> Iterator[LintWarning]:
    spec, own = resource.spec, (resource.name.namespace,)
    found = [(it.authors or own, each) for it in spec.http for each in it.destinations]
    found += ((own, each.destination) for it in (*spec.tls, *spec.tcp) for each in it.route)
    for authors, (host, _, port) in found:
        if host == CLOSED.host:
            continue
        if service := forbidden_service(policies, resource.kind, authors, host, gateway.namespace):
            remedy, redacted = f"a ReferenceGrant in {service.namespace}", _FORBIDDEN
        elif is_forbidden_host(policies, resource.kind, authors, host, port, gateway):
            remedy, redacted = _DECLARED, f"gateways send no traffic to {host} without {_DECLARED}"
        else:
            continue
        text = f"gateways send no traffic to {host} without {remedy}"
        for each in resource.parts or (resource,):
            if each.name.namespace in authors:
                yield LintWarning(each, "", text, redacted=redacted)
