"""Which configuration a gateway's Envoy has acknowledged. Members exchange these values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

__all__ = ("GatewayAck", "GatewayAcks")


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
