"""Support for instances with a host name instead of an IP address in proxyless gRPC.

gRPC accepts only IP addresses as endpoints and resolves at most one name per cluster. Each instance
therefore gets its own cluster, `only|shop-1:8080|outbound|…`, and routes split calls among the
healthy ones. With consistent hashing, all calls go to the first instance so that a key always maps
to the same one.

A cluster name never changes its type, because gRPC for Python has crashed with a segmentation fault
when an aggregate cluster did.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.core.v3.health_check_pb2 import HealthStatus
from envoy.config.endpoint.v3.endpoint_components_pb2 import LbEndpoint
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.route.v3.route_components_pb2 import RouteAction, WeightedCluster

from kvstore.extensions.mesh.envoy.backends import backend_of
from kvstore.extensions.mesh.envoy.endpoints import assignment_of, subset_of
from kvstore.extensions.mesh.envoy.messages import number
from kvstore.extensions.mesh.envoy.names import ClusterName
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.resources.registry_entries import Resolution

_ONLY: Final = "only|"
_PARTS: Final = 1_000_000
"""The approximate total weight of a route's clusters."""
_USED: Final = (HealthStatus.HEALTHY, HealthStatus.UNKNOWN)


class InstanceClusterName(NamedTuple):
    """A parsed cluster name."""

    cluster: str
    """The cluster with all instances."""
    host: str = ""
    """The host name of a single instance, or empty for all instances."""
    port: int = 0

    @classmethod
    def of(cls, text: str) -> InstanceClusterName:
        """Parses any cluster name."""
        if not text.startswith(_ONLY):
            return cls(text)
        address, _, cluster = text.removeprefix(_ONLY).partition("|")
        host, _, port = address.rpartition(":")
        return cls(cluster, host, int(port) if port.isdecimal() else 0)

    def __str__(self) -> str:
        return f"{_ONLY}{self.host}:{self.port}|{self.cluster}" if self.host else self.cluster


def find_by_name(cluster: Cluster, looked_up: ClusterLoadAssignment | None) -> None:
    """Configures a DNS cluster for the instance in its name, or for the first instance in
    `looked_up`."""
    _, host, port = InstanceClusterName.of(cluster.name)
    if not host and looked_up:
        host, port = next(((host, port) for host, port, _ in _healthy(looked_up)), ("", 0))
    cluster.type = Cluster.LOGICAL_DNS
    cluster.load_assignment.cluster_name = cluster.name
    endpoint = cluster.load_assignment.endpoints.add().lb_endpoints.add().endpoint
    endpoint.address.socket_address.address = host
    endpoint.address.socket_address.port_value = port


def _healthy(assignment: ClusterLoadAssignment) -> list[tuple[str, int, int]]:
    """Returns the host, port and weight of the healthy instances, or of all instances if none is
    healthy."""
    found = [each for group in assignment.endpoints for each in group.lb_endpoints]
    return [_endpoint_address(each) for each in found if each.health_status in _USED] or [
        *map(_endpoint_address, found)
    ]


def _endpoint_address(endpoint: LbEndpoint) -> tuple[str, int, int]:
    at = endpoint.endpoint.address.socket_address
    return at.address, at.port_value, endpoint.load_balancing_weight.value


def spread(action: RouteAction, context: TranslationContext) -> list[str]:
    """Splits a route among the per-instance clusters, and returns the clusters that it now targets.
    The route is unchanged if no instance has a host name."""
    targets = [(each.name, each.weight.value) for each in action.weighted_clusters.clusters]
    targets = targets or [(action.cluster, 1)]
    total = sum(weight for _, weight in targets)
    found: dict[str, int] = {}
    for name, weight in targets:
        instances = _instances(name, context)
        total_share = sum(share for _, _, share in instances)
        for host, port, share in instances:
            parts = _PARTS * weight * share // (total * total_share)
            found[str(InstanceClusterName(name, host, port))] = max(parts, 1)
        if not instances:
            found[name] = max(_PARTS * weight // total, 1)
    if found.keys() != {name for name, _ in targets}:
        clusters = [
            WeightedCluster.ClusterWeight(name=name, weight=number(parts))
            for name, parts in found.items()
        ]
        action.weighted_clusters.CopyFrom(WeightedCluster(clusters=clusters))
    return list(found)


def _instances(name: str, context: TranslationContext) -> list[tuple[str, int, int]]:
    """Returns a cluster's instances if any of them has a host name."""
    cluster_name = ClusterName.of(name)
    host = context.host(cluster_name.host)
    backend = backend_of(context, host, cluster_name.port)
    if backend.lookup not in (Resolution.DNS, Resolution.DNS_ROUND_ROBIN):
        return []
    labels = subset_of(cluster_name, backend, context)
    if labels is None:
        return []
    assignment = assignment_of(name, cluster_name, labels, backend, context)
    return _healthy(ClusterLoadAssignment.FromString(assignment))
