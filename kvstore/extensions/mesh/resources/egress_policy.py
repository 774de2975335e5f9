"""The Sidecar resource, which controls egress to hosts outside the mesh."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Final

from kvstore.extensions.mesh.resources.common_types import Labels
from kvstore.extensions.mesh.schema.fields import Field, Message, fields_of
from kvstore.extensions.mesh.schema.scalars import TEXT, choice, selector_type

_EGRESS_UNSUPPORTED: Final = (
    "each proxy already receives only the services that its application calls; remove this field"
)


class OutboundMode(StrEnum):
    """The outbound traffic policy mode."""

    ALLOW_ANY = "ALLOW_ANY"
    REGISTRY_ONLY = "REGISTRY_ONLY"
    """Only external hosts that a ServiceEntry declares are allowed."""


OUTBOUND: Final = Message(
    "OutboundTrafficPolicy",
    "",
    lambda mode=OutboundMode.ALLOW_ANY: mode,
    (
        Field(
            "mode",
            choice(OutboundMode),
            "`REGISTRY_ONLY` allows only services, the local host and ServiceEntry hosts; default "
            "`ALLOW_ANY`",
        ),
    ),
)


@dataclass(frozen=True, slots=True)
class EgressPolicy:
    """The egress policy of workloads with traffic interception."""

    selector: Annotated[
        Labels,
        Field(
            "workloadSelector",
            selector_type("Sidecar"),
            "workloads in this namespace; default: all",
        ),
    ] = field(default_factory=dict)
    outbound_traffic_policy: Annotated[
        OutboundMode | None,
        OUTBOUND,
        "allowed destinations; default: the [mesh](#istiooperator) setting",
    ] = None


SIDECAR: Final = Message(
    "Sidecar",
    "Controls egress to hosts outside the mesh. It is enforced only for workloads started with "
    "`--transparent`, because others can bypass their sidecar. The most specific Sidecar applies: "
    "by selector, then namespace, then mesh (`istio-system`).",
    EgressPolicy,
    (
        *fields_of(EgressPolicy),
        Field("egress", TEXT, "", unsupported=_EGRESS_UNSUPPORTED),
        Field(
            "ingress",
            TEXT,
            "",
            unsupported="ports come from the instance's registration; remove this field",
        ),
        Field(
            "inboundConnectionPool",
            TEXT,
            "",
            unsupported="connection limits are enforced by callers; use a DestinationRule",
        ),
    ),
)
