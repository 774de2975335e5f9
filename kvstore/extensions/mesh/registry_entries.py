"""Models of the resources that extend the registry.

A ServiceEntry or a Kubernetes Service adds hosts. A WorkloadEntry adds an endpoint to such a host
or to a registered service.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from kvstore.extensions.mesh.common_types import ALL_NAMESPACES, TLS_MODE, Labels, ServicePort
from kvstore.extensions.mesh.names import Host


class Resolution(StrEnum):
    """The method by which a host's addresses are resolved."""

    NONE = "NONE"
    """The original destination in Istio. Here the host is resolved by name instead; see
    `lookup_of`."""
    STATIC = "STATIC"
    """The endpoints' IP addresses."""
    DNS = "DNS"
    """All addresses that the endpoints' names resolve to. Without endpoints, the host itself is
    resolved."""
    DNS_ROUND_ROBIN = "DNS_ROUND_ROBIN"
    """One resolved address at a time."""
    DYNAMIC_DNS = "DYNAMIC_DNS"
    """The addresses of the host in each request. Used for wildcard hosts."""


class Locality(NamedTuple):
    """The locality of an endpoint. Empty parts are unknown."""

    region: str = ""
    zone: str = ""
    subzone: str = ""


NO_LOCALITY: Final = Locality()


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A ServiceEntry endpoint or a WorkloadEntry, which have the same fields.

    A WorkloadEntry backs the resources in its namespace that select its labels, and the service
    named by its `app` label.
    """

    address: str
    """An IP address, a DNS name, or `unix:///path`."""
    ports: Mapping[str, int] = field(default_factory=dict)
    """Port overrides by service port name."""
    labels: Labels = field(default_factory=dict)
    place: Locality = NO_LOCALITY
    weight: int = 1
    service_account: str = ""
    """If set, callers use mutual TLS and expect this account's identity in the entry's
    namespace."""

    @property
    def has_identity(self) -> bool:
        """Whether callers use mutual TLS. As in Istio, a label can disable it."""
        name, mode = TLS_MODE
        return bool(self.service_account) and self.labels.get(name, mode) == mode


@dataclass(frozen=True, slots=True)
class ServiceEntry:
    """A declaration of hosts that are not in the registry."""

    hosts: tuple[Host, ...]
    """Each host is a separate service."""
    ports: tuple[ServicePort, ...] = ()
    addresses: tuple[str, ...] = ()
    """IP addresses and ranges (`10.9.0.0/16`) that also identify the hosts. Applications with
    traffic interception may connect to any of them."""
    is_external: bool = True
    """Whether the hosts are outside the mesh, which disables automatic mutual TLS."""
    resolution: Resolution = Resolution.NONE
    endpoints: tuple[Endpoint, ...] = ()
    workload_selector: Labels = field(default_factory=dict)
    """If set, selects the endpoints among the registered instances and WorkloadEntries in the
    entry's namespace."""
    subject_alt_names: tuple[str, ...] = ()
    """An endpoint's certificate must have one of these names."""
    export_to: tuple[str, ...] = ALL_NAMESPACES


def lookup_of(entry: ServiceEntry, host: Host) -> Resolution:
    """Returns the effective resolution of a host, given that the original destination is not
    available.

    It never returns `NONE`, and returns `DYNAMIC_DNS` only for wildcard hosts. Other hosts can be
    resolved in advance, which TLS connections require.
    """
    if entry.resolution not in (Resolution.NONE, Resolution.DYNAMIC_DNS):
        return entry.resolution
    return Resolution.DYNAMIC_DNS if host.is_pattern else Resolution.DNS


@dataclass(frozen=True, slots=True)
class KubernetesService:
    """A Kubernetes Service, which maps a name to instances and service ports to target ports."""

    host: Host
    selector: Labels = field(default_factory=dict)
    """Selects instances in the same namespace. Empty selects those registered under the Service's
    name."""
    ports: tuple[ServicePort, ...] = ()
