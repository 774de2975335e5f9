"""Collects the security policies for a gateway port."""

from __future__ import annotations

from typing import Final

from kvstore.mesh.envoy.access import Guards, Rules
from kvstore.mesh.envoy.askers import Inbound
from kvstore.mesh.envoy.gateway.entrances import Entrance
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.gateway import ServerTlsMode
from kvstore.mesh.policies import Policies

__all__ = ("guards_of", "is_split", "request_rules_of")

_MUTUAL: Final = frozenset((ServerTlsMode.MUTUAL, ServerTlsMode.ISTIO_MUTUAL))
"""The modes that require a client certificate."""


def guards_of(inquiry: Inquiry, entrance: Entrance) -> Guards:
    """Returns the authorization and JWT policies for a gateway port."""
    called = entrance.usual or entrance.called
    return Guards(inquiry, Inbound(called, entrance.at[0], entrance.at[0]))


def request_rules_of(
    inquiry: Inquiry, entrance: Entrance, table: str, guards: Guards | None = None
) -> list[Rules]:
    """Returns the RBAC rules for one route configuration of a gateway port. Pass the port's
    `guards` to avoid recomputing them."""
    modes = [each.server.tls.mode for each in entrance.tables[table] if each.server.tls]
    return (guards or guards_of(inquiry, entrance)).rules(
        sees_requests=True,
        is_strict=bool(modes) and _MUTUAL.issuperset(modes),
        is_split=is_split(inquiry.world.policies),
    )


def is_split(policies: Policies) -> bool:
    """Returns whether API key requirements differ by route. Paths must then be normalized:
    `/open/..%2Fadmin` would need no key, although some applications treat it as `/admin`."""
    notes = (each.spec.notes for each in policies.virtual_services)
    return any(each.open_routes or each.is_open is not None for each in notes)
