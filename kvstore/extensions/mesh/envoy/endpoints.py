"""Builds a cluster's endpoints (EDS) with their health, locality and priority.

| instance status | EDS health | proxy behavior |
|---|---|---|
| UP | HEALTHY | sends requests |
| DEGRADED; also UP if all have weight 0 | DEGRADED | sends requests if too few are healthy |
| DRAINING, OUT_OF_SERVICE; also on standby | DRAINING | finishes requests and sends no new ones |
| STARTING, DOWN | UNHEALTHY | sends nothing |
| UNKNOWN | UNKNOWN | sends requests |

An instance on standby (`kvstore.model.routability`) is not sent as DEGRADED, because Envoy moves
traffic to degraded endpoints as soon as fewer than 72% of all endpoints are healthy.

Each address is sent once, even if several instances share it, as after a restart under a new ID.
The healthiest instance wins, then the newest. Given duplicates, gRPC would reject the whole
assignment and Envoy would use the first.

Nearby endpoints have a lower priority number and get all requests while enough of them are
healthy. Each endpoint is serialized once for all clients.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Final

from envoy.config.core.v3.base_pb2 import Locality as EnvoyLocality
from envoy.config.core.v3.base_pb2 import Metadata
from envoy.config.endpoint.v3.endpoint_components_pb2 import LbEndpoint, LocalityLbEndpoints
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from kvstore.extensions.mesh.envoy.backends import SOCKET_FILE, Backend, Port, is_address
from kvstore.extensions.mesh.envoy.gateway.transport import (
    is_uncertified_gateway,
    without_sidecars,
)
from kvstore.extensions.mesh.envoy.gateway.untrusted import (
    LOCAL_MARK,
    is_untrusted,
    without_local_plaintext,
)
from kvstore.extensions.mesh.envoy.limits import ENDPOINT_CACHE_SIZE, UNLIMITED
from kvstore.extensions.mesh.envoy.messages import embedded, number, struct
from kvstore.extensions.mesh.envoy.names import ClusterName
from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient
from kvstore.extensions.mesh.envoy.push_context import (
    TranslationContext,
    accepts_mutual_tls,
)
from kvstore.extensions.mesh.policy.gateway_trust import may_be_local
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import mutual_tls_of
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.proxyless.transport import reachable
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import (
    Labels,
    matches_labels,
)
from kvstore.extensions.mesh.resources.registry_entries import NO_LOCALITY, Locality, Resolution
from kvstore.extensions.mesh.resources.traffic import Distribution, LocalityBalance
from kvstore.model.fields import Status
from kvstore.model.instances import EDS_HEALTH, Instance, is_routable
from kvstore.model.routability import standby_rule

IN_MESH: Final = {"tlsMode": "istio"}
"""The metadata of endpoints with an identity, unless a PeerAuthentication disables mutual TLS for
them. Clusters select the transport socket by it."""
_IN_MESH_BYTES, _LOCAL_BYTES = (
    LbEndpoint(
        metadata=Metadata(filter_metadata={"envoy.transport_socket_match": struct(each)})
    ).SerializeToString(deterministic=True)
    for each in (IN_MESH, LOCAL_MARK)
)
_MESH_HOSTNAME: Final = "mtls"
"""The host name of endpoints with that metadata. Envoy drains an endpoint's pooled connections when
its host name changes. After a change of metadata alone, it would keep using the old transport."""
_HEALTHY: Final = EDS_HEALTH[Status.UP]
_DEGRADED: Final = EDS_HEALTH[Status.DEGRADED]
_USED: Final = (_HEALTHY, EDS_HEALTH[Status.UNKNOWN])
"""The health states that gRPC sends calls to. It never uses degraded endpoints, even if there are
no others."""


def subset_of(
    cluster_name: ClusterName, found: Backend, context: TranslationContext
) -> Labels | None:
    """Returns the labels of a subset, or None if there is no such subset."""
    return context.subset(found.host, cluster_name.subset)


def assignment_of(
    name: str,
    cluster_name: ClusterName,
    labels: Labels,
    found: Backend,
    context: TranslationContext,
) -> bytes:
    """Returns a serialized `ClusterLoadAssignment` of the endpoints that have these labels, with
    this caller's locality settings."""
    context.has_endpoints = True
    if context.client.dialect is Dialect.GRPC:
        found = reachable(context, found, cluster_name.subset)
    elif is_uncertified_gateway(context.client):
        found = without_sidecars(context, found, cluster_name.subset)
    if is_untrusted(context, found):
        found = without_local_plaintext(context, found)
    policy = context.policy(found.host, cluster_name.subset, found.port.number)
    groups = _Groups(context.client, policy.locality_settings)
    if found.instances:
        _add_instances(groups, found, labels, context)
    if found.endpoints:
        _add_endpoints(groups, found, labels, context)
    return groups.encoded(name)


def _add_instances(
    groups: _Groups, found: Backend, labels: Labels, context: TranslationContext
) -> None:
    """Adds registered instances."""
    policies = context.push.policies
    may_disable_tls = context.may_disable_mutual_tls(found.namespace)
    marks_local = is_untrusted(context, found)
    chosen = found.instances
    if labels:
        chosen = [each for each in chosen if matches_labels(labels, labels_of(each))]
    chosen = _drain_standby(chosen, found.port)
    promote_degraded = (
        context.client.dialect is Dialect.GRPC
        and not found.endpoints  # configured endpoints are always healthy
        and not any(EDS_HEALTH[each.status] in _USED and each.weight for each in chosen)
    )
    addresses = {each.address for each in chosen}
    if len(addresses) < len(chosen) or ":" in "".join(addresses):
        chosen = _distinct(chosen, found.port)
    for each in chosen:
        if port := found.port.at(each):
            in_mesh = accepts_mutual_tls(each)
            if in_mesh and may_disable_tls:
                known_at = found.port.application_port(each)
                in_mesh = _takes_tls(policies, each.namespace, labels_of(each), known_at)
            group = groups.of(each.region, each.zone, labels_of(each) if groups.by_labels else None)
            group.weight += each.weight or 1
            group.parts.append(
                encoded(
                    each.address,
                    port,
                    EDS_HEALTH[each.status],
                    each.weight,
                    in_mesh,
                    marks_local and may_be_local(each.address),
                    promote_degraded,
                )
            )


def _drain_standby(instances: Sequence[Instance], port: Port) -> Sequence[Instance]:
    """Returns the instances, with the status DRAINING for those on standby."""
    if not any(each.stale or not each.weight for each in instances):
        return instances
    healthy = [
        each for each in instances if is_routable(each.status, unknown=True) and port.at(each)
    ]
    rule = standby_rule(healthy)
    standby = {each.name for each in healthy if rule.excludes(each)}
    return [
        each._replace(override=Status.DRAINING) if each.name in standby else each
        for each in instances
    ]


def _distinct(instances: Iterable[Instance], port: Port) -> list[Instance]:
    """Returns one instance per address and port."""
    by_address: dict[tuple[str, int], Instance] = {}
    for each in instances:
        address = canonical_address(each.address), port.at(each)
        other = by_address.setdefault(address, each)
        if other is not each and _rank(each) > _rank(other):
            by_address[address] = each
    return list(by_address.values())


_BEST_LAST: Final = tuple(
    EDS_HEALTH[each]
    for each in (Status.DOWN, Status.DRAINING, Status.DEGRADED, Status.UNKNOWN, Status.UP)
)


def _rank(instance: Instance) -> tuple[int, int]:
    """Returns a rank for instances that share an address. The highest is used."""
    health = EDS_HEALTH[instance.status]
    if health == _HEALTHY and not instance.weight:
        health = _DEGRADED
    return _BEST_LAST.index(health), instance.registered_ms


def _takes_tls(policies: Policies, namespace: str, labels: Labels, port: int) -> bool:
    """Returns whether an endpoint with an identity accepts mutual TLS. Otherwise callers must use
    plaintext."""
    return mutual_tls_of(policies, namespace, labels, port) is not MutualTls.DISABLE


def _add_endpoints(
    groups: _Groups, found: Backend, labels: Labels, context: TranslationContext
) -> None:
    """Adds configured endpoints. A registered instance at the same address takes precedence,
    because its health is known."""
    seen = {
        (canonical_address(each.address), found.port.at(each))
        for each in found.instances
        if matches_labels(labels, labels_of(each))
    }
    takes_files = context.client.dialect is not Dialect.GRPC and found.lookup is Resolution.STATIC
    marks_local = is_untrusted(context, found)
    for each, port in found.endpoints:
        address = canonical_address(each.address), port
        is_file = each.address.startswith(SOCKET_FILE)
        if (
            address in seen
            or not matches_labels(labels, each.labels)
            or (is_file and not takes_files)
        ):
            continue  # one unsupported Unix socket would make the client reject all endpoints
        seen.add(address)
        group = groups.of(*each.locality[:2], each.labels, each.locality.subzone)
        group.weight += each.weight or 1
        in_mesh = each.has_identity
        if in_mesh and context.may_disable_mutual_tls(found.namespace):
            in_mesh = _takes_tls(context.push.policies, found.namespace, each.labels, port)
        is_local = marks_local and may_be_local(each.address)
        group.parts.append(
            encoded(each.address, port, _HEALTHY, each.weight or 1, in_mesh, is_local)
        )


class _Group:
    """Endpoints with the same locality and priority."""

    __slots__ = ("parts", "weight")

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.weight = 0


class _Groups:
    """Endpoints grouped by priority and locality."""

    def __init__(self, client: XdsClient, balance: LocalityBalance) -> None:
        self._own = (dict(client.labels), Locality(client.region, client.zone))
        self._balance = balance
        self.by_labels = balance.failover_priority if balance.enabled else ()
        """The labels that determine priority."""
        self._found: dict[tuple[int, Locality], _Group] = {}
        self._by_locality: dict[tuple[str, str, str], _Group] = {}

    def of(self, region: str, zone: str, labels: Labels | None, subzone: str = "") -> _Group:
        """Returns the group to which an endpoint belongs.

        Groups are indexed by locality, so that each priority is computed only once.
        """
        if self.by_labels:
            locality = Locality(region, zone, subzone)
            step = label_distance(self.by_labels, self._own, (labels or {}, locality))
            return self._found.setdefault((step, locality), _Group())
        group = self._by_locality.get((region, zone, subzone))
        if group is None:
            locality = Locality(region, zone, subzone)
            group = self._by_locality[locality] = _Group()
            self._found[distance(self._own[1], locality, self._balance), locality] = group
        return group

    def encoded(self, name: str) -> bytes:
        """Serializes all groups around their already serialized endpoints."""
        body: bytes = ClusterLoadAssignment(cluster_name=name).SerializeToString()
        weights = {key: group.weight for key, group in self._found.items()}
        if distribution := distribution_for(self._own[1], self._balance):
            shares = distributed(
                distribution.to, {locality: weight for (_, locality), weight in weights.items()}
            )
            weights = {key: shares[key[1]] for key in weights if key[1] in shares}
            priorities = dict.fromkeys((step for step, _ in weights), 0)
        else:
            priorities = consecutive_priorities(step for step, _ in weights)
        for step, locality in sorted(weights):
            head = LocalityLbEndpoints(
                locality=EnvoyLocality(
                    region=locality.region, zone=locality.zone, sub_zone=locality.subzone
                ),
                load_balancing_weight=number(min(weights[step, locality], UNLIMITED)),
                priority=priorities[step],
            )
            found = head.SerializeToString(deterministic=True)
            found += b"".join(self._found[step, locality].parts)
            body += embedded(ClusterLoadAssignment.ENDPOINTS_FIELD_NUMBER, found)
        return body


@lru_cache(maxsize=ENDPOINT_CACHE_SIZE)
def canonical_address(address: str) -> str:
    """Returns the canonical form of an IP address. Other strings are returned unchanged.

    Cached, because a change to one instance rebuilds all endpoints of its service.
    """
    return str(ipaddress.ip_address(address)) if is_address(address) else address


@lru_cache(maxsize=ENDPOINT_CACHE_SIZE)
def encoded(
    address: str,
    port: int,
    health: int,
    weight: int,
    in_mesh: bool,
    is_local: bool,
    promote_degraded: bool = False,
) -> bytes:
    """Serializes an endpoint as an entry of its locality's list.

    With `promote_degraded`, a degraded endpoint is sent as healthy, because there are no others and
    the client would not use it otherwise.

    Cached, because a change to one instance rebuilds all endpoints of its service.
    """
    if health == _HEALTHY and not weight:
        health = _DEGRADED
    if promote_degraded and health == _DEGRADED:
        health = _HEALTHY
    at: dict[str, dict[str, str | int]]
    if address.startswith(SOCKET_FILE):
        at = {"pipe": {"path": address.removeprefix(SOCKET_FILE)}}
    else:
        at = {"socket_address": {"address": canonical_address(address), "port_value": port}}
    # Nested dicts are faster than nested messages.
    body = LbEndpoint(
        health_status=health,
        load_balancing_weight={"value": weight or 1},
        endpoint={"address": at, "hostname": _MESH_HOSTNAME if in_mesh else ""},
    ).SerializeToString(deterministic=True)
    mark = _LOCAL_BYTES if is_local else _IN_MESH_BYTES if in_mesh else b""
    return embedded(LocalityLbEndpoints.LB_ENDPOINTS_FIELD_NUMBER, body + mark)


_TOPOLOGY: Final = {
    "topology.kubernetes.io/region": "region",
    "topology.kubernetes.io/zone": "zone",
    "topology.istio.io/subzone": "subzone",
}
"""The Kubernetes topology labels, which map to the fields of an instance's locality."""
WEIGHT_SCALE: Final = 10_000
"""The factor that converts percentages to integer locality weights."""


def distance(own: Locality, other: Locality, balance: LocalityBalance) -> int:
    """Returns a locality's priority, where lower is closer. If the caller's locality is unknown,
    all are equal."""
    if not balance.enabled or own == NO_LOCALITY:
        return 0
    if own.region == other.region:
        if own.zone != other.zone:
            return 2
        return 0 if own.subzone == other.subzone else 1
    named = {each.to for each in balance.failover if each.origin == own.region}
    return 4 if named and other.region not in named else 3


def label_distance(
    priority_labels: Iterable[str], own: tuple[Labels, Locality], other: tuple[Labels, Locality]
) -> int:
    """Returns the number of priority labels from the first mismatch with the caller to the end of
    the list."""
    labels = list(priority_labels)
    for at, label in enumerate(labels):
        name, equals, value = label.partition("=")
        if _label(name, *other) != (value if equals else _label(name, *own)):
            return len(labels) - at
    return 0


def _label(name: str, labels: Labels, locality: Locality) -> str | None:
    if name in _TOPOLOGY:
        return str(getattr(locality, _TOPOLOGY[name]))
    return labels.get(name)


def consecutive_priorities(steps: Iterable[int]) -> dict[int, int]:
    """Renumbers priorities consecutively, because Envoy rejects gaps."""
    return {step: at for at, step in enumerate(sorted(set(steps)))}


def distribution_for(own: Locality, balance: LocalityBalance) -> Distribution | None:
    """Returns the traffic distribution for callers in a locality, or None if none is configured."""
    if not balance.enabled:
        return None
    return next((each for each in balance.distribute if _matches_locality(own, each.origin)), None)


def distributed(to: Mapping[str, int], weights: Mapping[Locality, int]) -> dict[Locality, int]:
    """Divides each percentage among its localities by weight. Unlisted localities get nothing."""
    shares = {}
    for pattern, percent in to.items():
        matching = {
            locality: weight
            for locality, weight in weights.items()
            if _matches_locality(locality, pattern)
        }
        total = sum(matching.values())
        for locality, weight in matching.items():
            shares[locality] = max(percent * WEIGHT_SCALE * weight // total, 1)
    return shares


def _matches_locality(locality: Locality, pattern: str) -> bool:
    """Returns whether a locality matches a `region/zone/subzone` pattern, which may be shorter or
    end in `*`."""
    parts = pattern.removesuffix("*").rstrip("/").split("/")
    return parts == [""] or list(locality[: len(parts)]) == parts
