"""Evaluates the outbound traffic policy for hosts outside the mesh."""

from __future__ import annotations

from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.model import Document
from kvstore.mesh.names import Host
from kvstore.mesh.outside import Outside, OutsideCalls
from kvstore.mesh.precedence import outside_calls_of
from kvstore.mesh.settings import MeshSettings

__all__ = ("closing",)


def closing(
    inquiry: Inquiry, host: Host | None = None
) -> Document[OutsideCalls] | Document[MeshSettings] | None:
    """Returns the resource that blocks egress to a host or, without `host`, to all undeclared
    hosts. Returns None if egress is allowed."""
    document = outside_calls_of(inquiry.world.policies, inquiry.caller)
    if document is None or (host and host.service):
        return None
    inquiry.note(document)
    is_open = document.spec.outbound_traffic_policy is not Outside.REGISTRY_ONLY
    return None if is_open or (host and inquiry.entry(host)) else document
