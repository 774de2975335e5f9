"""Rate limits for clients without an API key, in total or per address.

Each gateway counts independently, in Envoy token buckets shared by its worker threads. The routes
of one resource share buckets, so they are defined on the route configuration, and each route
selects the ones that apply.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from envoy.config.core.v3.base_pb2 import RuntimeFractionalPercent
from envoy.config.route.v3.route_components_pb2 import RateLimit, Route
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.common.ratelimit.v3.ratelimit_pb2 import (
    LocalRateLimitDescriptor,
    RateLimitDescriptor,
)
from envoy.extensions.filters.http.local_ratelimit.v3.local_rate_limit_pb2 import LocalRateLimit
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.type.v3.percent_pb2 import FractionalPercent
from envoy.type.v3.token_bucket_pb2 import TokenBucket

from kvstore.extensions.mesh.envoy.filters import http_filter
from kvstore.extensions.mesh.envoy.messages import boolean, duration, number, packed
from kvstore.extensions.mesh.resources.gateway import GatewayAnnotations, Rate
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.routing import VirtualService

RATE_LIMIT_ADDRESSES_MAX: Final = 10_000
"""Number of client addresses that a gateway tracks per rate limit. Beyond that, the least recently
seen is evicted."""

_FILTER: Final = "envoy.filters.http.local_ratelimit"
_ALL, _EACH = "document", "document_by_address"
_ADDRESS: Final = "masked_remote_address"
_ALWAYS: Final = RuntimeFractionalPercent(default_value=FractionalPercent(numerator=100))
_MANY: Final = 2**32 - 1
_SECOND_MS: Final = 1_000
_ONE_CLIENT: Final = RateLimit.Action.MaskedRemoteAddress(
    v4_prefix_mask_len=number(32), v6_prefix_mask_len=number(64)
)
"""The address mask for one client. An IPv6 client typically has a whole /64."""


def rate_limit_filter() -> http.HttpFilter:
    """Builds the rate limit filter. It is disabled unless a route configuration has limits."""
    return http_filter("local_ratelimit", LocalRateLimit(stat_prefix="visitors"), disabled=True)


def add_rate_limits(
    route: Route, resource: MeshResource[VirtualService], annotations: GatewayAnnotations
) -> None:
    """Adds rate limit actions to a route that requires no API key."""
    for key, _ in _limits(annotations):
        name = {"descriptor_key": key, "descriptor_value": _owner(resource, annotations)}
        actions = [RateLimit.Action(generic_key=name)]
        if key == _EACH:
            actions.append(RateLimit.Action(masked_remote_address=_ONE_CLIENT))
        route.route.rate_limits.add(actions=actions)


def _limits(annotations: GatewayAnnotations) -> Iterator[tuple[str, Rate]]:
    if annotations.limit:
        yield _ALL, annotations.limit
    if annotations.limit_by_address:
        yield _EACH, annotations.limit_by_address


def _owner(resource: MeshResource[VirtualService], annotations: GatewayAnnotations) -> str:
    return annotations.owner or resource.key.decode()


def add_token_buckets(
    table: RouteConfiguration, resources: Iterable[MeshResource[VirtualService]]
) -> None:
    """Adds the token buckets of all resources to a route configuration."""
    # Envoy rejects duplicate descriptors.
    buckets = {
        (key, _owner(resource, annotations)): rate
        for resource in resources
        for annotations in (
            resource.spec.annotations,
            *(route.annotations for route in resource.spec.http),
        )
        if annotations
        for key, rate in _limits(annotations)
    }
    if buckets:
        config = LocalRateLimit(
            stat_prefix="visitors",
            token_bucket=_bucket(Rate(_MANY, _SECOND_MS)),
            always_consume_default_token_bucket=boolean(False),
            filter_enabled=_ALWAYS,
            filter_enforced=_ALWAYS,
            descriptors=[_descriptor(*name, rate) for name, rate in sorted(buckets.items())],
            max_dynamic_descriptors=number(RATE_LIMIT_ADDRESSES_MAX),
        )
        table.typed_per_filter_config[_FILTER].CopyFrom(packed(config))


def _descriptor(key: str, name: str, rate: Rate) -> LocalRateLimitDescriptor:
    entries = [RateLimitDescriptor.Entry(key=key, value=name)]
    if key == _EACH:
        # An entry without a value creates one bucket per address.
        entries.append(RateLimitDescriptor.Entry(key=_ADDRESS))
    return LocalRateLimitDescriptor(entries=entries, token_bucket=_bucket(rate))


def _bucket(rate: Rate) -> TokenBucket:
    return TokenBucket(
        max_tokens=rate.most,
        tokens_per_fill=number(rate.most),
        fill_interval=duration(rate.length_ms),
    )
