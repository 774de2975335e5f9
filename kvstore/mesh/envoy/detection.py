"""Decides how sidecars treat a port that declares no protocol.

Envoy's HTTP inspector reads the first bytes of each connection. HTTP gets routes and policies;
anything else takes the *fallback*, which is normally a TCP proxy.

The client controls those bytes, and applications accept requests that the inspector does not
recognize. So the fallback never grants more than HTTP would. Where a TCP proxy cannot ensure that,
the fallback is HTTP as well, and Envoy rejects whatever it cannot parse.

The inspector cannot see into mutual TLS. There the caller's sidecar announces TCP in the handshake
(ALPN), and a connection without the announcement is HTTP, which is what gRPC clients and older
members' sidecars send. The announcement is trusted no more than the first bytes are.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from envoy.config.listener.v3.listener_components_pb2 import Filter, ListenerFilter
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.listener.http_inspector.v3.http_inspector_pb2 import HttpInspector
from envoy.extensions.filters.network.set_filter_state.v3 import set_filter_state_pb2

from kvstore.mesh.entries import Resolution
from kvstore.mesh.envoy.access import Rules, rules_of
from kvstore.mesh.envoy.askers import Inbound
from kvstore.mesh.envoy.backends import Backend, backend_of
from kvstore.mesh.envoy.handshakes import denies_all
from kvstore.mesh.envoy.limits import DETECTION_MS, GREETING_MS, HANDSHAKE_MS, SILENT_MS
from kvstore.mesh.envoy.messages import duration, packed
from kvstore.mesh.envoy.tls import MESH_PROTOCOL
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.policies import Policies
from kvstore.mesh.precedence import authorization_policies_of, request_authentications_of
from kvstore.mesh.protocols import WellKnown, declares_protocol, well_known_name, well_known_port
from kvstore.mesh.routing import Destination, Target, shares
from kvstore.mesh.shapes import Labels, ServicePort
from kvstore.mesh.traffic import ClientTlsMode

__all__ = (
    "HTTP_ALPN",
    "TCP_ALPN",
    "Detection",
    "InboundFallback",
    "add_inspector",
    "announcement",
    "detection_at",
    "detection_of",
    "inbound_fallback",
    "outbound_obstacle",
    "port_name",
    "service_port",
)

HTTP_ALPN: Final = ("http/1.0", "http/1.1", "h2c")
"""The application protocols that the HTTP inspector reports."""
TCP_ALPN: Final = "kvstore-tcp"
"""A sidecar offers this in its mutual TLS handshake when it forwards a connection as TCP."""


class Detection(NamedTuple):
    """Protocol detection on one port."""

    expected: WellKnown | None = None
    """The protocol that the port's name or number suggests."""
    is_named: bool = False
    """Whether it is the name that suggests it."""

    @property
    def is_server_first(self) -> bool:
        """Whether a silent client is probably waiting for a greeting."""
        return self.expected is not None and self.expected.is_server_first


def detection_at(name: str, number: int) -> Detection | None:
    """Returns the detection for a port, or None if its name declares a protocol."""
    if declares_protocol(name):
        return None
    named = well_known_name(name)
    return Detection(named or well_known_port(number), is_named=named is not None)


def detection_of(inquiry: Inquiry, backend: Backend) -> Detection | None:
    """Returns the detection at a caller's sidecar, or None if the protocol is declared."""
    described = service_port(inquiry, backend)
    if described.is_explicit if described else backend.port.is_told:
        return None
    return detection_at(port_name(inquiry, backend), backend.port.number)


def service_port(inquiry: Inquiry, backend: Backend) -> ServicePort | None:
    """Returns the backend's port as a Service or ServiceEntry describes it, if one does."""
    service = inquiry.world.policies.kubernetes_by_host.get(backend.host.name)
    ports = service.spec.ports if service else backend.entry.ports if backend.entry else ()
    return next((each for each in ports if each.number == backend.port.number), None)


def port_name(inquiry: Inquiry, backend: Backend) -> str:
    """Returns the port name that selects the protocol at a caller's sidecar."""
    if described := service_port(inquiry, backend):
        return described.name
    return backend.port.name or next((name for it in backend.instances for name in it.ports), "")


def add_inspector(listener: Listener, detection: Detection) -> None:
    """Adds the HTTP inspector, after the TLS inspector if the listener has one.

    Policies do not affect this part of a listener, since Envoy drains all connections when it
    changes. Only server-first ports have a short timeout: elsewhere an HTTP client that connects
    ahead of its first request would lose its routes.
    """
    if listener.listener_filters:
        timeout_ms = SILENT_MS if detection.is_server_first else HANDSHAKE_MS
    else:
        timeout_ms = GREETING_MS if detection.is_server_first else DETECTION_MS
    listener.listener_filters.append(_INSPECTOR)
    listener.listener_filters_timeout.CopyFrom(duration(timeout_ms))
    listener.continue_on_listener_filters_timeout = True


_INSPECTOR: Final = ListenerFilter(
    name="envoy.filters.listener.http_inspector", typed_config=packed(HttpInspector())
)

# ---- the caller's sidecar ------------------------------------------------------------------------


def outbound_obstacle(inquiry: Inquiry, backend: Backend, detection: Detection) -> str:
    """Returns why the caller's sidecar has no TCP fallback; empty if it has one."""
    routes = inquiry.routes(backend.host, backend.port.number)
    if routes.http and not routes.tcp and not detection.is_named:
        return "TCP would bypass the HTTP routes"
    targets = routes.tcp[0].route if routes.tcp else (Target(Destination(backend.host)),)
    for each, subset in _backends(inquiry, targets, backend.port.number):
        if each.lookup is Resolution.DYNAMIC_DNS:
            return f"only an HTTP request names a host within {each.host}"
        if each.port.spoken.is_http and _originates_tls(inquiry, each, subset):
            return f"the certificate of {each.host} is verified against the host of an HTTP request"
    return ""


def announcement(inquiry: Inquiry, targets: Sequence[Target], port: int) -> list[Filter]:
    """Returns the filter that announces TCP to the targets' sidecars, if any of them needs it."""
    if not inquiry.asker.identity:
        return []
    backends = _backends(inquiry, targets, port)
    # The filter replaces the ALPN list, which a server outside the mesh may reject.
    if any(_originates_tls(inquiry, each, subset) for each, subset in backends):
        return []
    return [_ANNOUNCE] if any(_may_detect(each) for each, _ in backends) else []


_ANNOUNCE: Final = Filter(
    name="envoy.filters.network.set_filter_state",
    typed_config=packed(
        set_filter_state_pb2.Config(
            on_new_connection=[
                {
                    "object_key": "envoy.network.application_protocols",
                    "format_string": {
                        "text_format_source": {"inline_string": f"{TCP_ALPN},{MESH_PROTOCOL}"}
                    },
                }
            ]
        )
    ),
)


def _backends(inquiry: Inquiry, targets: Sequence[Target], port: int) -> list[tuple[Backend, str]]:
    """Returns the backend and subset of each target that receives connections."""
    destinations = (target.destination for target, _ in shares(tuple(targets)))
    return [(backend_of(inquiry, it.host, it.port or port), it.subset) for it in destinations]


def _originates_tls(inquiry: Inquiry, backend: Backend, subset: str) -> bool:
    tls = inquiry.policy(backend.host, subset, backend.port.number).tls
    return tls is not None and tls.mode in (ClientTlsMode.SIMPLE, ClientTlsMode.MUTUAL)


def _may_detect(backend: Backend) -> bool:
    """Whether a sidecar of the backend may detect the protocol. It knows only its own port names,
    not what a Service declares."""
    if not backend.port.is_told or backend.endpoints:
        return True
    return any(
        number == backend.port.at(each) and not declares_protocol(name)
        for each in backend.instances
        for name, number in each.ports.items()
    )


# ---- the server's sidecar ------------------------------------------------------------------------


class InboundFallback(NamedTuple):
    """What the server's sidecar does with connections that it does not recognize as HTTP."""

    rules: Sequence[Rules] = ()
    """The authorization rules for forwarding them as TCP."""
    obstacle: str = ""
    """Why they are parsed as HTTP instead; empty if they are forwarded."""


def inbound_fallback(
    policies: Policies, namespace: str, labels: Labels, inbound: Inbound
) -> InboundFallback:
    """Returns the fallback for one port of a workload.

    As in Istio, an ALLOW rule with HTTP-only fields never matches a connection, and a DENY rule
    matches without them. A CUSTOM rule is treated as a DENY rule: its provider would see no request
    and might allow a connection whose requests it would deny.
    """
    for each in request_authentications_of(policies, namespace, labels):
        if each.spec.jwt_rules:
            return InboundFallback(obstacle=f"TCP would bypass the token validation of {each}")
    documents = authorization_policies_of(policies, namespace, labels)
    rules = rules_of(documents, inbound, sees_requests=False)
    if denies_all(rules):
        return InboundFallback(obstacle="authorization policies allow no TCP connection")
    return InboundFallback(rules)
