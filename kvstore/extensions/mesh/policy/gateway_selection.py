"""Decides which gateway processes serve a Gateway resource.

By default a process serves every Gateway that acts for its namespace (see `ownership`) and whose
selector matches its labels. A process started with `--gateway` is dedicated to one Gateway of the
Gateway API, in any namespace, and serves no other, so that Gateways with the same ports and
hostnames can have separate addresses. A process started with `--tcp-ports` also serves the ports of
all namespaces' services.
"""

from __future__ import annotations

from collections.abc import Sequence
from shlex import quote
from typing import Final, Protocol

from kvstore.extensions.mesh.gateway_hostnames import TCP_LABEL, is_fixed_port_key
from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources import common_types
from kvstore.extensions.mesh.resources.common_types import (
    ALL_NAMESPACES,
    GATEWAY_LABELS,
    Labels,
    is_visible,
    matches_labels,
)
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.model.fields import DEFAULT_NAMESPACE

DEDICATED_LABEL: Final = "kvstore/gateway"
"""The label of a dedicated process. Its value is the `namespace/name` of the Gateway."""


class GatewayProcess(Protocol):
    """The attributes by which a Gateway selects a process."""

    @property
    def namespace(self) -> str:
        """The namespace in which it is registered."""

    @property
    def labels(self) -> Labels:
        """Its labels."""


def serves(
    process: GatewayProcess, name: ResourceName, selector: Labels, namespaces: tuple[str, ...]
) -> bool:
    """Whether a process serves the Gateway API's Gateway of this name, which acts for
    `namespaces`."""
    dedicated = process.labels.get(DEDICATED_LABEL)
    if not matches_labels(selector, process.labels):
        return False
    return (
        is_visible(namespaces, process.namespace) if dedicated is None else dedicated == str(name)
    )


def serves_listeners(process: GatewayProcess, gateway: MeshResource[Gateway]) -> bool:
    """Like `serves`, for an Istio Gateway or a translated listener of the Gateway API."""
    spec = gateway.spec
    if gateway.parts:
        return serves(process, gateway.parts[0].name, spec.selector, spec.namespaces)
    return (
        DEDICATED_LABEL not in process.labels
        and matches_labels(spec.selector, process.labels)
        and (is_visible(spec.namespaces, process.namespace) or is_service_port(gateway))
    )


def is_service_port(gateway: MeshResource[Gateway]) -> bool:
    """Whether a Gateway does nothing but open the port that `--tcp-ports` gives a service."""
    server, *others = gateway.spec.servers
    return (
        is_fixed_port_key(gateway.key)
        and TCP_LABEL in gateway.spec.selector.items()
        and server.protocol is common_types.Protocol.TCP
        and not (server.bind or others)
    )


def why_unserved(gateway: MeshResource[Gateway], running: Sequence[GatewayProcess]) -> str:
    """Returns why none of these processes serves a Gateway, or an empty string."""
    if any(serves_listeners(each, gateway) for each in running):
        return ""
    spec, namespace = gateway.spec, gateway.name.namespace
    namespaces = ALL_NAMESPACES if is_service_port(gateway) else spec.namespaces
    return why_unselected(namespace, spec.selector, namespaces, running, is_istio=not gateway.parts)


def why_unselected(
    namespace: str,
    selector: Labels,
    namespaces: tuple[str, ...],
    running: Sequence[GatewayProcess],
    *,
    is_istio: bool,
) -> str:
    """Returns the cause and the remedy for a Gateway that none of these processes serves. It is in
    `namespace`, and acts for `namespaces`."""
    matching = [each for each in running if matches_labels(selector, each.labels)]
    if any(is_visible(namespaces, each.namespace) for each in matching):
        return (
            "the gateways that it selects serve only other Gateways (--gateway); start another one"
        )
    # Every gateway has the default labels.
    labels = [
        f"{name}={value}"
        for name, value in selector.items()
        if not matches_labels({name: value}, GATEWAY_LABELS)
    ]
    flags = [f"--label {quote(each)}" for each in labels]
    if not is_visible(namespaces, DEFAULT_NAMESPACE):
        flags.insert(0, f"-n {namespace}")
    start = " ".join(("start one: kvstore gateway run", *flags))
    if matching:
        return (
            "the gateways that it selects run in other namespaces; have their namespace allow it "
            f"with a ReferenceGrant, or {start}"
        )
    if not running:
        return f"no gateway is running; {start}"
    if is_istio:
        return f"selector matches no running gateway; {start}"
    return (
        f"no running gateway has the labels in spec.infrastructure.labels; remove them, or {start}"
    )
