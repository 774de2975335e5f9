"""Model of the Kubernetes EndpointSlice, which adds unregistered addresses to a Service.

The rules are those of kube-proxy. A slice names its Service in a label. A Service port maps to the
slice port with the same name and transport protocol, so `targetPort` is not used. Ready endpoints
get traffic; if there are none, terminating endpoints that are still serving do.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvstore.extensions.mesh.common_types import Protocol, ServicePort

SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"


class SlicePort(NamedTuple):
    """A port on which all endpoints of a slice listen."""

    number: int = 0
    """0 if the slice omits it; such a port gets no traffic."""
    name: str = ""
    transport: str = "TCP"
    app_protocol: Protocol | None = None

    def upgrades(self, port: ServicePort) -> bool:
        """Whether it declares HTTP/2 for an HTTP port of the Service that has no `appProtocol`."""
        is_open = port.protocol is Protocol.HTTP and not port.is_explicit
        return is_open and self.app_protocol in (Protocol.HTTP2, Protocol.GRPC)

    def serves(self, port: ServicePort) -> bool:
        """Whether a port of the Service leads to this one."""
        is_same_transport = (self.transport != "TCP") is (port.protocol is Protocol.UDP)
        return bool(self.number) and self.name == port.name and is_same_transport


class SliceEndpoint(NamedTuple):
    """One address of a slice."""

    address: str
    zone: str = ""
    is_ready: bool = True
    is_draining: bool = False
    """Whether it is terminating, and still serves."""


@dataclass(frozen=True, slots=True)
class EndpointSlice:
    """A `kind: EndpointSlice`."""

    ports: tuple[SlicePort, ...] = ()
    endpoints: tuple[SliceEndpoint, ...] = ()
    service: str = ""
    """The name of a Service in the same namespace; empty if the label is missing."""
    has_identity: bool = False
    """Whether a label declares that the endpoints accept mutual TLS."""

    def own_ports(self) -> tuple[ServicePort, ...]:
        """Returns the ports on which clients reach the endpoints if the Service lists none, as a
        headless one may."""
        return tuple(
            ServicePort(
                it.number, it.name, Protocol.HTTP if it.transport == "TCP" else Protocol.UDP
            )
            for it in self.ports
        )


class SliceTarget(NamedTuple):
    """An endpoint to which a port of a Service leads."""

    endpoint: SliceEndpoint
    port: SlicePort
    has_identity: bool


def targets_of(slices: Iterable[EndpointSlice], port: ServicePort) -> Iterator[SliceTarget]:
    """Yields the endpoints for a port of a Service, whatever their conditions are."""
    for each in slices:
        if own := next((it for it in each.ports if it.serves(port)), None):
            yield from (SliceTarget(it, own, each.has_identity) for it in each.endpoints)


def usable(targets: Sequence[SliceTarget], *, has_others: bool) -> list[SliceTarget]:
    """Returns the endpoints that get traffic. `has_others` is whether the Service has other ready
    backends."""
    ready = [each for each in targets if each.endpoint.is_ready]
    if ready or has_others:
        return ready
    return [each for each in targets if each.endpoint.is_draining]
