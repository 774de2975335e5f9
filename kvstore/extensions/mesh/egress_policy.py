"""Model of the Sidecar resource, which controls egress to hosts outside the mesh."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from kvstore.extensions.mesh.common_types import Labels


class OutboundMode(StrEnum):
    """The outbound traffic policy mode."""

    ALLOW_ANY = "ALLOW_ANY"
    REGISTRY_ONLY = "REGISTRY_ONLY"
    """Only external hosts that a ServiceEntry declares are allowed."""


@dataclass(frozen=True, slots=True)
class EgressPolicy:
    """The egress policy of workloads with traffic interception."""

    selector: Labels = field(default_factory=dict)
    """Selects workloads in the resource's namespace. Empty selects all of them."""
    outbound_traffic_policy: OutboundMode | None = None
    """None uses the mesh setting."""
