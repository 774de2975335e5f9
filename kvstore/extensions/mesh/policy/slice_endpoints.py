"""Converts the endpoints of EndpointSlices into backends of a Service, with labels and an identity.

A slice cannot choose its own labels: they are those that the Service selects. Otherwise its author
could pick labels that a PeerAuthentication exempts from mutual TLS.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import mutual_tls_of
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import TLS_MODE, Labels
from kvstore.extensions.mesh.resources.endpoint_slices import SliceTarget
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.registry_entries import Endpoint, KubernetesService, Locality


def slice_labels(service: MeshResource[KubernetesService]) -> Labels:
    """Returns the labels of all endpoints in a Service's slices."""
    labels = {"app": service.name.name, **service.spec.selector}
    labels.pop(TLS_MODE[0], None)  # it would turn mutual TLS off
    return labels


def as_endpoints(
    policies: Policies, service: MeshResource[KubernetesService], targets: Iterable[SliceTarget]
) -> Iterator[tuple[Endpoint, int]]:
    """Yields each endpoint with its port. Under STRICT it has to present the service's identity."""
    labels = slice_labels(service)
    modes: dict[int, MutualTls] = {}
    for endpoint, port, has_identity in targets:
        if port.number not in modes:
            modes[port.number] = mutual_tls_of(
                policies, service.name.namespace, labels, port.number
            )
        is_mutual = has_identity or modes[port.number] is MutualTls.STRICT
        converted = Endpoint(
            endpoint.address,
            {port.name: port.number},
            labels,
            Locality(zone=endpoint.zone),
            service_account=labels["app"] if is_mutual else "",
        )
        yield converted, port.number
