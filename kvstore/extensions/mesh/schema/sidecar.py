"""Schema of Sidecar."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvstore.extensions.mesh.egress_policy import EgressPolicy, OutboundMode
from kvstore.extensions.mesh.schema.fields import Field, Message
from kvstore.extensions.mesh.schema.scalars import LABELS, TEXT, choice

_EGRESS_UNSUPPORTED: Final = (
    "each proxy already receives only the services that its application calls; remove this field"
)


def _labels(labels: Mapping[str, str]) -> Mapping[str, str]:
    return labels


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
SIDECAR: Final = Message(
    "Sidecar",
    "Controls egress to hosts outside the mesh. It is enforced only for workloads started with "
    "`--transparent`, because others can bypass their sidecar. The most specific Sidecar applies: "
    "by selector, then namespace, then mesh (`istio-system`).",
    EgressPolicy,
    (
        Field(
            "workloadSelector",
            Message(
                "WorkloadSelector (Sidecar)",
                "",
                _labels,
                (Field("labels", LABELS, "labels to match", required=True),),
            ),
            "workloads in this namespace; default: all",
            "selector",
        ),
        Field(
            "outboundTrafficPolicy",
            OUTBOUND,
            "allowed destinations; default: the [mesh](#istiooperator) setting",
        ),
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
