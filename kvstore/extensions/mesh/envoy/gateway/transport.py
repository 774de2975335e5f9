"""Keeps a gateway without a certificate from calling sidecars in plaintext.

Such a gateway still runs, because it also serves services without sidecars. It gets no endpoint
that has an identity, unless a resource explicitly allows plaintext there or configures other TLS.

`mesh explain` shares this module, so it imports none of Envoy's messages.
"""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, accepts_mutual_tls
from kvstore.extensions.mesh.policy.precedence import mode_of, peer_authentication_of
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import Labels

REMEDY: Final = (
    "the gateway's log says why it gets no certificate; to allow plaintext instead, apply a "
    "PeerAuthentication with the mode PERMISSIVE"
)


def is_uncertified_gateway(client: XdsClient) -> bool:
    """Returns whether a client is a gateway that has no certificate."""
    return client.dialect is Dialect.GATEWAY and not client.identity


def without_sidecars(context: TranslationContext, found: Backend, subset: str) -> Backend:
    """Returns a backend without the endpoints that a gateway needs a certificate for."""
    is_external = found.entry and found.entry.is_external
    if is_external or context.policy(found.host, subset, found.port.number).tls:
        return found
    return found._replace(
        instances=[
            each
            for each in found.instances
            if not accepts_mutual_tls(each)
            or _allows_plaintext(
                context, each.namespace, labels_of(each), found.port.application_port(each)
            )
        ],
        endpoints=[
            (each, port)
            for each, port in found.endpoints
            if not each.has_identity
            or _allows_plaintext(context, found.namespace, each.labels, port)
        ],
    )


def _allows_plaintext(
    context: TranslationContext, namespace: str, labels: Labels, port: int
) -> bool:
    context.depend_on_workload(namespace, labels)
    found = context.chosen(peer_authentication_of(context.push.policies, namespace, labels, port))
    return found is not None and mode_of(found.spec, port) is not MutualTls.STRICT
