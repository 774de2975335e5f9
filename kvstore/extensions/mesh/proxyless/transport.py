"""Selects the transport of a proxyless gRPC client, which uses one for all endpoints of a cluster.

An endpoint without an identity must not make the client call the others in plaintext. It is
omitted instead, unless a PeerAuthentication allows plaintext explicitly.
"""

from __future__ import annotations

from enum import Enum, auto

from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, accepts_mutual_tls
from kvstore.extensions.mesh.policy.precedence import peer_authentication_of
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import Labels, matches_labels
from kvstore.extensions.mesh.resources.registry_entries import Resolution
from kvstore.extensions.mesh.resources.traffic import ClientTlsMode


class Transport(Enum):
    """How a client calls the endpoints of a cluster."""

    PLAINTEXT = auto()
    MUTUAL_TLS = auto()
    IDENTITIES_ONLY = auto()
    """Mutual TLS, without the endpoints that have no identity."""
    UNAVAILABLE = auto()
    """A DestinationRule requires TLS with certificates that xDS cannot give to gRPC."""


def transport_of(context: TranslationContext, found: Backend, subset: str) -> Transport:
    """Returns the transport for a subset of a backend."""
    if tls := context.policy(found.host, subset, found.port.number).tls:
        if tls.mode is ClientTlsMode.ISTIO_MUTUAL:
            return Transport.MUTUAL_TLS
        return Transport.PLAINTEXT if tls.mode is ClientTlsMode.DISABLE else Transport.UNAVAILABLE
    if not context.client.identity or (found.entry and found.entry.is_external):
        return Transport.PLAINTEXT
    identities = _identities(found, context.subset(found.host, subset) or {})
    if found.entry and found.lookup is not Resolution.STATIC and not any(identities):
        return Transport.PLAINTEXT
    # Only labels common to all instances can be used.
    labels: Labels | None = {"app": found.host.service.service} if found.host.service else None
    if found.entry and found.entry.workload_selector:
        labels = found.entry.workload_selector
    port = found.port.target or found.port.number
    accepted = context.mutual_tls(found.namespace, labels, port)
    if accepted is MutualTls.STRICT:
        return Transport.MUTUAL_TLS
    if accepted is MutualTls.DISABLE or not any(identities):
        return Transport.PLAINTEXT
    if all(identities):
        return Transport.MUTUAL_TLS
    explicit = peer_authentication_of(context.push.policies, found.namespace, labels, port).resource
    return Transport.PLAINTEXT if explicit else Transport.IDENTITIES_ONLY


def reachable(context: TranslationContext, found: Backend, subset: str) -> Backend:
    """Returns a backend without the endpoints that the client must not call."""
    if transport_of(context, found, subset) is not Transport.IDENTITIES_ONLY:
        return found
    return found._replace(
        instances=[each for each in found.instances if accepts_mutual_tls(each)],
        endpoints=[(each, port) for each, port in found.endpoints if each.has_identity],
    )


def _identities(found: Backend, labels: Labels) -> list[bool]:
    """Returns, for each endpoint with these labels, whether it has an identity."""
    instances = (it for it in found.instances if matches_labels(labels, labels_of(it)))
    endpoints = (it for it, _ in found.endpoints if matches_labels(labels, it.labels))
    return [*map(accepts_mutual_tls, instances), *(each.has_identity for each in endpoints)]
