"""Builds the UDP listeners of a gateway.

All datagrams from one sender go to the same instance until the session is idle for a minute. Envoy
cannot enforce authorization policies on UDP, so a port to which one applies gets no listener.

Envoy's UDP proxy has no weighted clusters. Weights are therefore ranges of a hash: a matcher hashes
the sender's port, and selects the cluster whose range contains the result. Each backend keeps its
own cluster, so the share of one without endpoints is dropped, as the Gateway API requires. Clients
of some protocols all send from the same port (NTP, syslog), so a hash of the sender's address
rotates the ranges.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

from envoy.config.core.v3.address_pb2 import SocketAddress
from envoy.config.listener.v3.listener_components_pb2 import ListenerFilter
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.listener.v3.udp_listener_config_pb2 import UdpListenerConfig
from envoy.extensions.filters.udp.udp_proxy.v3.route_pb2 import Route
from envoy.extensions.filters.udp.udp_proxy.v3.udp_proxy_pb2 import UdpProxyConfig
from envoy.extensions.matching.common_inputs.network.v3.network_inputs_pb2 import (
    SourceIPInput,
    SourcePortInput,
)
from envoy.extensions.matching.input_matchers.consistent_hashing.v3.consistent_hashing_pb2 import (
    ConsistentHashing,
)
from xds.core.v3.extension_pb2 import TypedExtensionConfig
from xds.type.matcher.v3.matcher_pb2 import Matcher

from kvstore.extensions.mesh.envoy.access import InboundPolicies
from kvstore.extensions.mesh.envoy.backends import port_of
from kvstore.extensions.mesh.envoy.gateway.ports import GatewayPort
from kvstore.extensions.mesh.envoy.gateway.routes import services_of
from kvstore.extensions.mesh.envoy.messages import packed, socket_address
from kvstore.extensions.mesh.envoy.names import ClusterName
from kvstore.extensions.mesh.envoy.node_metadata import Inbound
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.routing import weighted_targets

__all__ = ("datagram_listener",)

_FILTER: Final = "envoy.filters.udp_listener.udp_proxy"
_ADDRESS: Final = TypedExtensionConfig(name="address", typed_config=packed(SourceIPInput()))
_PORT: Final = TypedExtensionConfig(name="port", typed_config=packed(SourcePortInput()))
_ROTATIONS: Final = 20
"""Senders that share a source port are split in steps of 5%."""


def datagram_listener(
    context: TranslationContext, gateway_port: GatewayPort
) -> tuple[Listener | None, list[Reference]]:
    """Builds a port's UDP listener and returns its dependencies. The listener is None if no traffic
    is allowed or routed."""
    at = gateway_port.at[0]
    policies = InboundPolicies(context, Inbound(gateway_port.called, at, at))
    if policies.rules(sees_requests=False) or policies.external_checks(sees_requests=False):
        return None, []
    routes = (routes.tcp for it in gateway_port.servers for _, routes in services_of(context, it))
    targets = next((found[0].route for found in routes if found), ())
    weights: dict[str, int] = {}
    for target, weight in weighted_targets(targets):
        host, subset, port = target.destination
        port = port or port_of(context, host, gateway_port.called).number
        cluster = str(ClusterName(host.name, port, subset))
        weights[cluster] = weights.get(cluster, 0) + weight
    if not weights:
        return None, []
    address = socket_address(at)
    address.socket_address.protocol = SocketAddress.UDP
    proxy = packed(UdpProxyConfig(stat_prefix="udp", matcher=_split(weights)))
    listener = Listener(
        name=gateway_port.name,
        address=address,
        udp_listener_config=UdpListenerConfig(),
        listener_filters=[ListenerFilter(name=_FILTER, typed_config=proxy)],
    )
    return listener, [Reference(ResourceType.CLUSTER, cluster) for cluster in weights]


def _split(weights: Mapping[str, int]) -> Matcher:
    """Builds a matcher that splits senders among clusters by weight."""
    routes = [
        Matcher.OnMatch(
            action=TypedExtensionConfig(name="route", typed_config=packed(Route(cluster=cluster)))
        )
        for cluster in weights
    ]
    if len(routes) == 1:
        return Matcher(on_no_match=routes[0])
    total = sum(weights.values())
    modulo = total * _ROTATIONS
    starts = [each * _ROTATIONS for each in accumulate(weights.values(), initial=0)][:-1]
    rotations = []
    for rotation in range(_ROTATIONS):
        rotated = ((start + rotation * total) % modulo for start in starts)
        by_port = _by_hash(_PORT, modulo, list(zip(rotated, routes, strict=True)))
        rotations.append((rotation, Matcher.OnMatch(matcher=by_port)))
    return _by_hash(_ADDRESS, _ROTATIONS, rotations)


def _by_hash(
    key: TypedExtensionConfig, modulo: int, ranges: Sequence[tuple[int, Matcher.OnMatch]]
) -> Matcher:
    """Builds a matcher that selects the range that contains `hash(key) % modulo`. Each range is
    given by its start, and extends to the next one. The last range wraps around."""
    descending = sorted(ranges, key=lambda each: -each[0])
    matcher = Matcher(on_no_match=descending[0][1])
    for start, on_match in descending:
        at_least = packed(ConsistentHashing(threshold=start, modulo=modulo))
        predicate = matcher.matcher_list.matchers.add(on_match=on_match).predicate.single_predicate
        predicate.input.CopyFrom(key)
        predicate.custom_match.CopyFrom(TypedExtensionConfig(name="hash", typed_config=at_least))
    return matcher
