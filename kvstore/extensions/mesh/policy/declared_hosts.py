"""Lists the hosts that ServiceEntry and Service resources add to those of the registry."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.ownership import Origin, Ownership
from kvstore.extensions.mesh.resources.common_types import ServicePort, is_visible
from kvstore.extensions.mesh.resources.model import AnyResource, of_kind
from kvstore.extensions.mesh.resources.registry_entries import KubernetesService, ServiceEntry


def declared_hosts(
    resources: Sequence[AnyResource], ownership: Ownership, namespace: str
) -> dict[Host, dict[str, int]]:
    """Returns the hosts that apply to a namespace's callers, with their ports by name.

    A Service takes precedence over a ServiceEntry, and an earlier entry over one of equal origin.
    """
    entries: list[tuple[Origin, Host, tuple[ServicePort, ...]]] = [
        (origin, host, each.spec.ports)
        for each in of_kind(resources, ServiceEntry)
        if is_visible(each.spec.export_to, namespace)
        for host in each.spec.hosts
        if (origin := ownership.origin_of(each, host, namespace)) is not None
    ]
    services = (each.spec for each in of_kind(resources, KubernetesService))
    found = {each.host.name: (each.host, each.ports) for each in services}
    for _, host, ports in sorted(entries, key=lambda entry: entry[0]):
        found.setdefault(host.name, (host, ports))
    return {host: _by_name(ports) for host, ports in found.values()}


def _by_name(ports: Iterable[ServicePort]) -> dict[str, int]:
    return {each.name or str(each.number): each.number for each in ports}
