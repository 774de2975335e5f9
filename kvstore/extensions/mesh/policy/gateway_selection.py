"""Decides which gateway processes serve a Gateway resource.

By default a process serves every Gateway whose selector matches its labels. A process started with
`--gateway` is dedicated to one Gateway of the Gateway API and serves no other, so that Gateways
with the same ports and hostnames can have separate addresses.
"""

from __future__ import annotations

from collections.abc import Sequence
from shlex import quote
from typing import Final

from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS, Labels, matches_labels
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import MeshResource

DEDICATED_LABEL: Final = "kvstore/gateway"
"""The label of a dedicated process. Its value is the `namespace/name` of the Gateway."""


def serves(labels: Labels, name: ResourceName, selector: Labels) -> bool:
    """Whether a process with these labels serves the Gateway API's Gateway of this name."""
    return labels.get(DEDICATED_LABEL, str(name)) == str(name) and matches_labels(selector, labels)


def serves_listeners(labels: Labels, gateway: MeshResource[Gateway]) -> bool:
    """Like `serves`, for an Istio Gateway or a translated listener of the Gateway API."""
    if gateway.parts:
        return serves(labels, gateway.parts[0].name, gateway.spec.selector)
    return DEDICATED_LABEL not in labels and matches_labels(gateway.spec.selector, labels)


def why_unserved(gateway: MeshResource[Gateway], running: Sequence[Labels]) -> str:
    """Returns why no process with any of these labels serves a Gateway, or an empty string."""
    if any(serves_listeners(each, gateway) for each in running):
        return ""
    return why_unselected(gateway.spec.selector, running, is_istio=not gateway.parts)


def why_unselected(selector: Labels, running: Sequence[Labels], *, is_istio: bool) -> str:
    """Returns the cause and the remedy for a Gateway that none of these processes serves."""
    if any(matches_labels(selector, each) for each in running):
        return (
            "the gateways that it selects serve only other Gateways (--gateway); start another one"
        )
    # Every gateway has the default labels.
    labels = [
        f"{name}={value}"
        for name, value in selector.items()
        if not matches_labels({name: value}, GATEWAY_LABELS)
    ]
    start = "".join(("start one: kvstore gateway run", *(f" --label {quote(it)}" for it in labels)))
    if not running:
        return f"no gateway is running; {start}"
    if is_istio:
        return f"selector matches no running gateway; {start}"
    return (
        f"no running gateway has the labels in spec.infrastructure.labels; remove them, or {start}"
    )
