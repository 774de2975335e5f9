"""The xDS status of connected proxies and gRPC clients, as exchanged between members."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class ResourceStatus(NamedTuple):
    """The state of one resource at a proxy."""

    kind: str
    """`cluster`, `endpoints`, `listener` or `routes`."""
    name: str
    version: str
    """The version in use, or empty if the proxy has none."""
    is_newest: bool


class RejectedResource(NamedTuple):
    """A resource version that a proxy rejected (NACK). The proxy keeps the previous version."""

    kind: str
    name: str
    text: str
    """The proxy's error message."""
    documents: tuple[str, ...]
    """The configuration resources that it was built from, such as `VirtualService shop/payment`.
    One of them is the cause."""


class Proxy(NamedTuple):
    """A connected proxy."""

    name: str
    """Its node ID, normally `<namespace>/<service>/<instance id>`."""
    agent: str
    """Its user agent and version, such as `envoy 1.40.2`."""
    peer: str
    """Its remote address."""
    user: str
    """Empty if it is not authenticated."""
    since_ms: int
    """The time at which it connected."""
    revision: int
    """The store revision that its endpoints reflect."""
    resources: tuple[ResourceStatus, ...]
    refused: tuple[RejectedResource, ...]
    hidden: tuple[str, ...]
    """Services (`shop/payment`) that its user may not read, and that are therefore hidden from
    it."""

    def packed(self) -> list[Any]:
        """Serializes the status for another member."""
        return [
            *self[:6],
            [list(each) for each in self.resources],
            [[*each[:3], list(each.documents)] for each in self.refused],
            list(self.hidden),
        ]

    @classmethod
    def of_packed(cls, packed: Any) -> Proxy:
        """Deserializes another member's value. Raises `ValueError` or `TypeError`."""
        name, agent, peer, user, since_ms, revision, resources, refused, hidden = packed
        return cls(
            str(name),
            str(agent),
            str(peer),
            str(user),
            int(since_ms),
            int(revision),
            tuple(ResourceStatus(*each) for each in resources),
            tuple(
                RejectedResource(kind, name, text, tuple(documents))
                for kind, name, text, documents in refused
            ),
            tuple(hidden),
        )


class GatewayAck(NamedTuple):
    """The state of one gateway's xDS stream."""

    node: str
    """`<namespace>/<service>/<instance ID>`."""
    revision: int
    """Envoy has responded to all listeners and route tables for the resources of this revision."""
    errors: Mapping[str, str]
    """Why it does not serve a listener, by the name of the translated listener."""

    @classmethod
    def parse(cls, fields: Any) -> GatewayAck:
        """Reads another member's value. Raises ValueError or TypeError."""
        node, revision, errors, *_ = fields
        return cls(str(node), int(revision), {str(k): str(v) for k, v in dict(errors).items()})


class GatewayAcks(NamedTuple):
    """The acknowledgments from all members."""

    by_node: Mapping[str, GatewayAck]
    is_complete: bool = True
    """False if a member did not respond."""
