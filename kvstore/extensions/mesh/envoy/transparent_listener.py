"""Builds the listener and clusters for transparent traffic interception.

All of the application's connections are redirected to one listener in its own network namespace,
where Envoy recovers the original destination. Each mesh service has a virtual IP address and an
unbound listener to which Envoy hands the connection. All other connections go to their original
destination.

The application may call any service at any time, so Envoy cannot list its upstreams when it
connects. When the application resolves a new name, the agent makes Envoy subscribe to a cluster
such as `call|240.240.0.1:8080|payment`. That cluster carries no traffic. The subscription informs
the member that the application uses port 8080 of `payment`, and the member sends the listener.
Envoy resubscribes when it reconnects, so every member gets this information.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final

from envoy.config.cluster.v3.cluster_pb2 import Cluster, UpstreamConnectionOptions
from envoy.config.core.v3.address_pb2 import Address as WireAddress
from envoy.config.core.v3.address_pb2 import BindConfig, CidrRange, TcpKeepalive
from envoy.config.core.v3.base_pb2 import TrafficDirection
from envoy.config.listener.v3.listener_components_pb2 import (
    Filter,
    FilterChain,
    FilterChainMatch,
    ListenerFilter,
)
from envoy.config.listener.v3.listener_pb2 import AdditionalAddress, Listener
from envoy.extensions.filters.listener.original_dst.v3.original_dst_pb2 import OriginalDst
from envoy.extensions.filters.network.tcp_proxy.v3.tcp_proxy_pb2 import TcpProxy

from kvstore.extensions.mesh.envoy.egress import blocking_policy
from kvstore.extensions.mesh.envoy.filters import request_log
from kvstore.extensions.mesh.envoy.limits import CONNECT_TIMEOUT_MS
from kvstore.extensions.mesh.envoy.messages import (
    boolean,
    duration,
    number,
    optional_number,
    packed,
    socket_address,
)
from kvstore.extensions.mesh.envoy.names import ORIGINAL, REDIRECTED, ListenerName
from kvstore.extensions.mesh.envoy.node_metadata import (
    Address,
    InterceptionSettings,
    Network,
    XdsClient,
)
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.resources import ANY_ADDRESS
from kvstore.extensions.mesh.envoy.traffic_policy import circuit_breakers
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import claims_addresses
from kvstore.extensions.mesh.resources.common_types import Protocol
from kvstore.extensions.mesh.resources.traffic import ConnectionPool

_NOWHERE: Final = "nowhere"
"""A nonexistent cluster, so that connections to it are closed."""


def redirected_listener(
    context: TranslationContext, interception: InterceptionSettings
) -> Listener:
    """Builds the listener that accepts all intercepted connections and hands them to more specific
    listeners. The outbound traffic policy may block undeclared hosts."""
    client = context.client
    first, *others = (_within(each, interception.network) for each in interception.listen)
    if blocking_policy(context):
        described = _described(context)
        always = (*interception.own, *described.pop(0, ()))
        # Envoy matches on the port first and does not fall back to chains without one.
        chains = [
            _chain(ORIGINAL, client, always),
            *(_chain(ORIGINAL, client, (*always, *described[it]), it) for it in sorted(described)),
            _chain(_NOWHERE, client),
        ]
    else:
        # Virtual addresses do not exist, so a port without a listener is closed.
        chains = [_chain(_NOWHERE, client, interception.virtual), _chain(ORIGINAL, client)]
    return Listener(
        name=REDIRECTED,
        address=first,
        additional_addresses=[AdditionalAddress(address=each) for each in others],
        # Without a separate network namespace, connections are redirected by NAT.
        transparent=boolean(bool(interception.network)),
        use_original_dst=boolean(True),
        traffic_direction=TrafficDirection.OUTBOUND,
        listener_filters=[
            ListenerFilter(
                name="envoy.filters.listener.original_dst", typed_config=packed(OriginalDst())
            )
        ],
        filter_chains=chains,
    )


def addressed(policies: Policies, namespace: str) -> list[str]:
    """Returns the listener names for ServiceEntry addresses that map to endpoints."""
    found = (
        str(ListenerName(address, port.number))
        for address, entries in policies.entries_by_address.items()
        for each in entries
        if "/" not in address and claims_addresses(policies, each, namespace)
        for port in each.spec.ports
        if port.protocol is not Protocol.UDP
    )
    return [*dict.fromkeys(found)]


def _described(context: TranslationContext) -> dict[int, list[Network]]:
    """Returns the ServiceEntry addresses by port. An entry without ports is listed under 0, which
    means every port."""
    found: dict[int, list[Network]] = {}
    context.rules_of.add(ANY_ADDRESS)
    policies = context.push.policies
    for each in policies.service_entries:
        if each.spec.addresses and claims_addresses(policies, each, context.client.namespace):
            context.depend_on(each)
            for port in {port.number for port in each.spec.ports} or {0}:
                found.setdefault(port, []).extend(map(ip_network, each.spec.addresses))
    return found


def _chain(
    cluster: str, client: XdsClient, ranges: Iterable[Network] = (), port: int = 0
) -> FilterChain:
    """Builds a chain that forwards connections to a cluster, optionally only for some address
    ranges and one port."""
    proxy = TcpProxy(
        stat_prefix=cluster,
        cluster=cluster,
        access_log=request_log(client),
        idle_timeout=duration(0),  # idle connections would stay open without a sidecar, too
    )
    tcp_proxy = Filter(name="envoy.filters.network.tcp_proxy", typed_config=packed(proxy))
    prefixes = [
        CidrRange(address_prefix=str(each.network_address), prefix_len=number(each.prefixlen))
        for each in dict.fromkeys(ranges)
    ]
    match = FilterChainMatch(destination_port=optional_number(port), prefix_ranges=prefixes)
    return FilterChain(
        name=f"{cluster}:{port}" if port else cluster,
        filter_chain_match=match if port or prefixes else None,
        filters=[tcp_proxy],
    )


def _within(address: Address, network: str) -> WireAddress:
    """Returns an address in the application's network namespace."""
    found = socket_address(address)
    found.socket_address.network_namespace_filepath = network  # empty means Envoy's own namespace
    return found


def unbound(listener: Listener) -> Listener:
    """Marks a listener as unbound, so that it gets connections only from the interception
    listener."""
    listener.bind_to_port.value = False
    return listener


# ---- clusters ------------------------------------------------------------------------------------


def original_cluster() -> Cluster:
    """Builds the original destination cluster."""
    return Cluster(
        name=ORIGINAL,
        type=Cluster.ORIGINAL_DST,
        lb_policy=Cluster.CLUSTER_PROVIDED,
        connect_timeout=duration(CONNECT_TIMEOUT_MS),
        circuit_breakers=circuit_breakers(ConnectionPool()),
        upstream_connection_options=UpstreamConnectionOptions(tcp_keepalive=TcpKeepalive()),
    )


def call_cluster(name: str) -> Cluster:
    """Builds the empty cluster whose name announces an upstream."""
    return Cluster(name=name, type=Cluster.STATIC, connect_timeout=duration(CONNECT_TIMEOUT_MS))


def inward(cluster: Cluster, interception: InterceptionSettings) -> Cluster:
    """Makes the inbound cluster connect from within the application's network namespace, if it has
    one."""
    if interception.network:
        source = _within(Address("127.0.0.1", 0), interception.network)
        cluster.upstream_bind_config.CopyFrom(BindConfig(source_address=source.socket_address))
    return cluster
