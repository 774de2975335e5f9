"""Evaluates the outbound traffic policy for hosts outside the mesh."""

from __future__ import annotations

from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.precedence import egress_policy_of
from kvstore.extensions.mesh.resources.egress_policy import EgressPolicy, OutboundMode
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.settings import MeshSettings


def blocking_policy(
    context: TranslationContext, host: Host | None = None
) -> MeshResource[EgressPolicy] | MeshResource[MeshSettings] | None:
    """Returns the resource that blocks egress to a host or, without `host`, to all undeclared
    hosts. Returns None if egress is allowed."""
    resource = egress_policy_of(context.push.policies, context.caller)
    if resource is None or (host and host.service):
        return None
    context.depend_on(resource)
    is_open = resource.spec.outbound_traffic_policy is not OutboundMode.REGISTRY_ONLY
    return None if is_open or (host and context.entry(host)) else resource
