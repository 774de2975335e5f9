"""Derives the policy with which the Python client calls a service without a proxy.

The client chooses an instance before the request exists, so only catch-all routes apply.
`mesh.lint.targets` lists the other fields that it ignores.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.merging import traffic_policy_of
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import (
    destination_rule_of,
    routes_for,
    virtual_service_of,
)
from kvstore.extensions.mesh.resources.common_types import Labels
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRIES,
    Destination,
    HttpRoute,
    Target,
    weighted_targets,
)
from kvstore.extensions.mesh.resources.traffic import (
    Balance,
    ConnectionPool,
    LoadBalancer,
    OutlierDetection,
)


@dataclass(frozen=True, slots=True)
class Share:
    """A weighted subset of a host's instances."""

    host: Host
    labels: Labels
    """The subset's label selector."""
    weight: int


@dataclass(frozen=True, slots=True)
class CallPolicy:
    """The policy for calls to a service. 0 means no limit."""

    shares: tuple[Share, ...]
    timeout_ms: int = 0
    """Covers all attempts."""
    attempts: int = DEFAULT_RETRIES.attempts + 1
    """Includes the first attempt."""
    attempt_timeout_ms: int = 0
    backoff_ms: int = 0
    """The backoff before the second attempt. 0 uses the client's default."""
    balance: Balance = Balance.LEAST_REQUEST
    by_key: bool = False
    """Whether consistent hashing is used, in which case `balance` is ignored."""
    prefers_near: bool = False
    outliers: OutlierDetection | None = None
    """Outlier detection settings, or None to never eject instances."""
    requests_max: int = 0
    """The maximum number of calls in flight. Further calls are rejected immediately."""


def call_policy(policies: Policies, host: Host, port: int, caller: Caller) -> CallPolicy:
    """Returns a caller's policy for a service and port."""
    route = _route(policies, host, port, caller)
    found = destination_rule_of(policies, host, caller).resource
    subset = route.route[0].destination.subset if len(route.route) == 1 else ""
    policy = traffic_policy_of(found.spec if found else None, subset, port)
    balancer = policy.load_balancer or LoadBalancer()
    hashed = balancer.consistent_hash is not None
    return CallPolicy(
        shares=tuple(
            Share(target.destination.host, _labels(policies, target.destination, caller), weight)
            for target, weight in weighted_targets(route.route)
        ),
        timeout_ms=route.timeout_ms,
        attempts=route.retries.attempts + 1,
        attempt_timeout_ms=route.retries.per_try_timeout_ms,
        backoff_ms=route.retries.backoff_ms,
        balance=balancer.simple,
        by_key=hashed,
        prefers_near=policy.locality_settings.enabled,
        outliers=policy.outlier_detection,
        requests_max=(policy.connection_pool or ConnectionPool()).http.http2_max_requests,
    )


def _route(policies: Policies, host: Host, port: int, caller: Caller) -> HttpRoute:
    """Returns the catch-all route, or a default route to the host itself."""
    resource = virtual_service_of(policies, host, caller).resource
    routes = routes_for(resource.spec, caller, port).http if resource else ()
    if routes and routes[-1].is_catch_all and routes[-1].route:
        return routes[-1]
    return HttpRoute(route=(Target(Destination(host)),), retries=policies.retries)


def _labels(policies: Policies, destination: Destination, caller: Caller) -> Labels:
    resource = destination_rule_of(policies, destination.host, caller).resource
    subsets = resource.spec.subsets if resource else ()
    return next((each.labels for each in subsets if each.name == destination.subset), {})
