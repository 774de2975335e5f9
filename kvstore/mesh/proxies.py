"""The reports of proxies and gRPC programs about their resources. Members exchange these values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

__all__ = ("GatewayAck", "GatewayAcks", "Proxy", "Refused", "Taken")


class Taken(NamedTuple):
    """A resource that a proxy has, or should have."""

    kind: str
    """`cluster`, `endpoints`, `listener` or `routes`."""
    name: str
    version: str
    """The version that it uses; empty if it has none."""
    is_newest: bool


class Refused(NamedTuple):
    """A version that a proxy has refused. It continues with the version before."""

    kind: str
    name: str
    text: str
    """The reason that the proxy gives."""
    documents: tuple[str, ...]
    """The documents that shaped the resource, such as `VirtualService shop/payment`. One of them is
    the cause."""


class Proxy(NamedTuple):
    """A proxy that is connected."""

    name: str
    """`<namespace>/<service>/<instance id>`, or any other name that it has given itself."""
    agent: str
    """Its program and version: `envoy 1.40.2`."""
    peer: str
    """The address from which it connects."""
    user: str
    """Empty if it has not logged in."""
    since_ms: int
    """The time when it connected."""
    revision: int
    """The store's revision that its endpoints describe."""
    taken: tuple[Taken, ...]
    refused: tuple[Refused, ...]
    hidden: tuple[str, ...]
    """Services (`shop/payment`) that its user may not read. For this proxy they do not exist."""

    def packed(self) -> list[Any]:
        """Packs it for another member."""
        return [
            *self[:6],
            [list(each) for each in self.taken],
            [[*each[:3], list(each.documents)] for each in self.refused],
            list(self.hidden),
        ]

    @classmethod
    def of_packed(cls, packed: Any) -> Proxy:
        """Unpacks what another member has packed. Raises ValueError or TypeError."""
        name, agent, peer, user, since_ms, revision, taken, refused, hidden = packed
        return cls(
            str(name),
            str(agent),
            str(peer),
            str(user),
            int(since_ms),
            int(revision),
            tuple(Taken(*each) for each in taken),
            tuple(
                Refused(kind, name, text, tuple(documents))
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
    """The acknowledgements from all members."""

    by_node: Mapping[str, GatewayAck]
    is_complete: bool = True
    """False if a member did not respond, or is too old to report them."""
