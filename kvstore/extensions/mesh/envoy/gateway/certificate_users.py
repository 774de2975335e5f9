"""Decides whose routes may use a DestinationRule's client certificate at a shared gateway.

The certificate is for the rule's namespace and for those that its `exportTo` lists by name. The
operators of the gateway and of the mesh can also route to the host, and so can the namespace of the
service itself, for which they may have written the rule.

`mesh explain` shares this module, so it imports none of Envoy's messages.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.extensions.mesh.envoy.backends import port_of
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.names import ROOT_NAMESPACE
from kvstore.extensions.mesh.resources.routing import Destination


def certificate_users(context: TranslationContext, destination: Destination) -> set[str] | None:
    """Returns the namespaces whose routes may lead to a destination, or None if the gateway
    presents no DestinationRule's certificate there."""
    host, subset, port = destination
    rule = context.rule(host)
    if rule is None:
        return None
    tls = context.policy(host, subset, port_of(context, host, port).number).tls
    if tls is None or tls.client_credential is None:
        return None
    owner: Iterable[str] = (host.service.namespace,) if host.service else ()
    return {tls.namespace, *rule.export_to, *owner, context.client.namespace, ROOT_NAMESPACE}
