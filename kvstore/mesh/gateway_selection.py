"""Decides which gateway processes serve a Gateway resource.

By default a process serves every Gateway whose selector matches its labels. A process started with
`--gateway` is dedicated to one Gateway of the Gateway API and serves no other, so that Gateways
with the same ports and hostnames can have separate addresses.
"""

from __future__ import annotations

from typing import Final

from kvstore.mesh.common_types import Labels, matches_labels
from kvstore.mesh.gateway import Gateway
from kvstore.mesh.model import Document
from kvstore.mesh.names import DocumentName

__all__ = ("DEDICATED_LABEL", "serves", "serves_listeners")

DEDICATED_LABEL: Final = "kvstore/gateway"
"""The label of a dedicated process. Its value is the `namespace/name` of the Gateway."""


def serves(labels: Labels, name: DocumentName, selector: Labels) -> bool:
    """Whether a process with these labels serves the Gateway API's Gateway of this name."""
    return labels.get(DEDICATED_LABEL, str(name)) == str(name) and matches_labels(selector, labels)


def serves_listeners(labels: Labels, gateway: Document[Gateway]) -> bool:
    """Like `serves`, for an Istio Gateway or a translated listener of the Gateway API."""
    if gateway.parts:
        return serves(labels, gateway.parts[0].name, gateway.spec.selector)
    return DEDICATED_LABEL not in labels and matches_labels(gateway.spec.selector, labels)
