"""Builds the Envoy configuration for protocol detection; `detection` decides where it applies.

The inspector cannot see into mutual TLS. There the caller's sidecar announces TCP in the handshake
(ALPN), and a connection without the announcement is HTTP, which is what gRPC clients and older
members' sidecars send. The announcement is trusted no more than the first bytes are.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from envoy.config.listener.v3.listener_components_pb2 import Filter, ListenerFilter
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.listener.http_inspector.v3.http_inspector_pb2 import HttpInspector
from envoy.extensions.filters.network.set_filter_state.v3 import set_filter_state_pb2

from kvstore.extensions.mesh.envoy.access import RbacRules, rules_of
from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.detection import (
    Detection,
    fallback_policies,
    inbound_obstacle,
    originates_tls,
    target_backends,
)
from kvstore.extensions.mesh.envoy.handshake_authorization import denies_all
from kvstore.extensions.mesh.envoy.limits import PLAINTEXT_DETECTION_MS
from kvstore.extensions.mesh.envoy.messages import duration, packed
from kvstore.extensions.mesh.envoy.node_metadata import Inbound
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.tls import MESH_PROTOCOL
from kvstore.extensions.mesh.protocols import declares_protocol
from kvstore.extensions.mesh.resources.routing import Target

DETECTION_MS: Final = 3_600_000
"""Protocol detection waits this long for a client's first bytes: Envoy's HTTP idle timeout."""
GREETING_MS: Final = 250
"""The same on the port of a protocol in which the server speaks first."""
HANDSHAKE_MS: Final = 15_000
"""The same on a listener that accepts mutual TLS: Envoy's default for the TLS inspector."""

HTTP_ALPN: Final = ("http/1.0", "http/1.1", "h2c")
"""The application protocols that the HTTP inspector reports."""
TCP_ALPN: Final = "kvstore-tcp"
"""A sidecar offers this in its mutual TLS handshake when it forwards a connection as TCP."""
RELAY_ALPN: Final = "kvstore-relay"
"""A gateway offers this first when it does the same. If the server's sidecar then parses HTTP, it
does not take the headers for the gateway's own."""


def add_inspector(listener: Listener, detection: Detection) -> None:
    """Adds the HTTP inspector, after the TLS inspector if the listener has one.

    Policies do not affect this part of a listener, since Envoy drains all connections when it
    changes. Only server-first ports have a short timeout: elsewhere an HTTP client that connects
    ahead of its first request would lose its routes.
    """
    if listener.listener_filters:
        timeout_ms = PLAINTEXT_DETECTION_MS if detection.is_server_first else HANDSHAKE_MS
    else:
        timeout_ms = GREETING_MS if detection.is_server_first else DETECTION_MS
    listener.listener_filters.append(_INSPECTOR)
    listener.listener_filters_timeout.CopyFrom(duration(timeout_ms))
    listener.continue_on_listener_filters_timeout = True


_INSPECTOR: Final = ListenerFilter(
    name="envoy.filters.listener.http_inspector", typed_config=packed(HttpInspector())
)


def announcement(context: TranslationContext, targets: Sequence[Target], port: int) -> list[Filter]:
    """Returns the filter that announces TCP to the targets' sidecars, if any of them needs it."""
    if not context.client.identity:
        return []
    backends = target_backends(context, targets, port)
    # The filter replaces the ALPN list, which a server outside the mesh may reject.
    is_outside = [originates_tls(context, each, subset) for each, subset in backends]
    if context.client.gateway:
        return [] if all(is_outside) else [_ANNOUNCE_RELAY]
    if any(is_outside):
        return []
    return [_ANNOUNCE] if any(_may_detect(each) for each, _ in backends) else []


def _offer(*protocols: str) -> Filter:
    """Builds the filter that replaces the ALPN list of the upstream connection."""
    value = {
        "object_key": "envoy.network.application_protocols",
        "format_string": {"text_format_source": {"inline_string": ",".join(protocols)}},
    }
    return Filter(
        name="envoy.filters.network.set_filter_state",
        typed_config=packed(set_filter_state_pb2.Config(on_new_connection=[value])),
    )


_ANNOUNCE: Final = _offer(TCP_ALPN, MESH_PROTOCOL)
_ANNOUNCE_RELAY: Final = _offer(RELAY_ALPN, TCP_ALPN, MESH_PROTOCOL)


def _may_detect(backend: Backend) -> bool:
    """Whether a sidecar of the backend may detect the protocol. It knows only its own port names,
    not what a Service declares."""
    if not backend.port.is_declared or backend.endpoints:
        return True
    return any(
        number == backend.port.at(each) and not declares_protocol(name)
        for each in backend.instances
        for name, number in each.ports.items()
    )


def fallback_rules(context: TranslationContext, inbound: Inbound) -> Sequence[RbacRules] | None:
    """Returns the authorization rules of a port's TCP fallback, or None if it must parse HTTP.

    As in Istio, an ALLOW rule with HTTP-only fields never matches a connection, and a DENY rule
    matches without them. A CUSTOM rule is treated as a DENY rule: its provider would see no request
    and might allow a connection whose requests it would deny.
    """
    workload = context.push.policies, context.client.namespace, context.caller.labels
    if inbound_obstacle(*workload, inbound.name, (inbound.port, inbound.to.port)):
        return None
    rules = rules_of(fallback_policies(*workload, inbound.to.port), inbound, sees_requests=False)
    # An unrecognized request can still be judged as HTTP, which is better than closing them all.
    return None if denies_all(rules) else rules
