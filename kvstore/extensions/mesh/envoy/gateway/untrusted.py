"""Keeps a gateway from calling its own host for a namespace that it does not trust.

An endpoint that may be local is left out, unless it has an identity. It is then marked, and the
cluster uses mutual TLS for marked endpoints whatever the policies say. The mark does not depend on
a policy, because Envoy updates clusters and endpoints separately. Envoy sends datagrams in
plaintext, so UDP routes have clusters of their own, without any endpoint that may be local.

`mesh explain` shares this module, so it imports none of Envoy's messages.
"""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.envoy.backends import Backend, is_from_other_namespace
from kvstore.extensions.mesh.envoy.gateway.transport import is_uncertified_gateway
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, accepts_mutual_tls
from kvstore.extensions.mesh.policy.gateway_trust import may_be_local, trusts

LOCAL_MARK: Final = {"local": "true"}
"""The metadata of an untrusted endpoint that may be local."""


def is_untrusted(context: TranslationContext, found: Backend) -> bool:
    """Returns whether the client is a gateway that does not trust the backend's namespace."""
    is_trusted = trusts(context.caller.labels, found.namespace)
    return not is_trusted and is_from_other_namespace(context, found)


def without_local_plaintext(
    context: TranslationContext, found: Backend, *, is_udp: bool = False
) -> Backend:
    """Returns an untrusted backend without the endpoints that may be local and that the gateway
    cannot authenticate."""
    can_authenticate = not (is_udp or is_uncertified_gateway(context.client))
    return found._replace(
        instances=[
            each
            for each in found.instances
            if (can_authenticate and accepts_mutual_tls(each)) or not may_be_local(each.address)
        ],
        endpoints=[
            (each, port)
            for each, port in found.endpoints
            if (can_authenticate and each.has_identity) or not may_be_local(each.address)
        ],
    )
