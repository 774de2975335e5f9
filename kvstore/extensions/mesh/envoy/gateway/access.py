"""Collects the security policies for a gateway port."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.envoy.access import InboundPolicies, RbacRules
from kvstore.extensions.mesh.envoy.gateway.ports import GatewayPort
from kvstore.extensions.mesh.envoy.node_metadata import Inbound
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.gateway import ServerTlsMode

_MUTUAL: Final = frozenset((ServerTlsMode.MUTUAL, ServerTlsMode.ISTIO_MUTUAL))
"""The modes that require a client certificate."""


def policies_of(context: TranslationContext, port: GatewayPort) -> InboundPolicies:
    """Returns the authorization and JWT policies for a gateway port."""
    called = port.well_known or port.called
    return InboundPolicies(context, Inbound(called, port.at[0], port.at[0]))


def request_rules_of(
    context: TranslationContext,
    port: GatewayPort,
    table: str,
    inbound_policies: InboundPolicies | None = None,
) -> list[RbacRules]:
    """Returns the RBAC rules for one route configuration of a gateway port. Pass the port's
    `inbound_policies` to avoid recomputing them."""
    modes = [each.server.tls.mode for each in port.tables[table] if each.server.tls]
    return (inbound_policies or policies_of(context, port)).rules(
        sees_requests=True, is_strict=bool(modes) and _MUTUAL.issuperset(modes)
    )
