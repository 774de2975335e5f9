"""Builds route options: retries, fault injection and CORS."""

from __future__ import annotations

from typing import Final

from envoy.config.core.v3.base_pb2 import RuntimeFractionalPercent
from envoy.config.route.v3.route_components_pb2 import RetryPolicy
from envoy.extensions.filters.common.fault.v3.fault_pb2 import FaultDelay
from envoy.extensions.filters.http.cors.v3.cors_pb2 import CorsPolicy as WireCorsPolicy
from envoy.extensions.filters.http.fault.v3.fault_pb2 import FaultAbort, HTTPFault
from envoy.extensions.retry.host.previous_hosts.v3.previous_hosts_pb2 import PreviousHostsPredicate
from envoy.extensions.retry.priority.previous_priorities.v3.previous_priorities_config_pb2 import (
    PreviousPrioritiesConfig,
)
from envoy.type.v3.percent_pb2 import FractionalPercent

from kvstore.extensions.mesh.envoy.matching import text_match
from kvstore.extensions.mesh.envoy.messages import (
    boolean,
    duration,
    number,
    optional_duration,
    packed,
)
from kvstore.extensions.mesh.resources.routing import CorsPolicy, Fault, Retries

_HOST_ATTEMPTS: Final = 5
"""How many times Envoy reselects a host to find one that has not failed."""
_PRIORITY_ATTEMPTS: Final = 2
"""Number of failed attempts after which Envoy tries other priorities."""


def retry_policy(retries: Retries, *, is_hashed: bool) -> RetryPolicy | None:
    """Builds a retry policy, or returns None if retries are disabled. `is_hashed` means that
    consistent hashing is used."""
    if not retries.attempts:
        return None
    message = RetryPolicy(
        retry_on=",".join(retries.retry_on),
        num_retries=number(retries.attempts),
        retriable_status_codes=retries.retry_codes,
        per_try_timeout=optional_duration(retries.per_try_timeout_ms),
    )
    if retries.backoff_ms:
        message.retry_back_off.base_interval.CopyFrom(duration(retries.backoff_ms))
    avoid_previous = retries.retry_ignore_previous_hosts
    if not is_hashed if avoid_previous is None else avoid_previous:
        message.retry_host_predicate.add(
            name="envoy.retry_host_predicates.previous_hosts",
            typed_config=packed(PreviousHostsPredicate()),
        )
        message.host_selection_retry_max_attempts = _HOST_ATTEMPTS
    if retries.retry_remote_localities:
        message.retry_priority.name = "envoy.retry_priorities.previous_priorities"
        config = PreviousPrioritiesConfig(update_frequency=_PRIORITY_ATTEMPTS)
        message.retry_priority.typed_config.CopyFrom(packed(config))
    return message


def share(per_million: int) -> FractionalPercent:
    """Converts parts per million to a `FractionalPercent`."""
    return FractionalPercent(numerator=per_million, denominator=FractionalPercent.MILLION)


def http_fault(fault: Fault) -> HTTPFault:
    """Builds a fault injection configuration."""
    message = HTTPFault()
    if fault.delay and fault.delay.per_million:
        message.delay.CopyFrom(
            FaultDelay(
                fixed_delay=duration(fault.delay.fixed_delay_ms),
                percentage=share(fault.delay.per_million),
            )
        )
    if fault.abort and fault.abort.per_million:
        message.abort.CopyFrom(
            FaultAbort(
                http_status=fault.abort.http_status or None,
                grpc_status=fault.abort.grpc_status or None,
                percentage=share(fault.abort.per_million),
            )
        )
    return message


def cors_policy(policy: CorsPolicy) -> WireCorsPolicy:
    """Builds a CORS policy."""
    max_age_ms, credentials = policy.max_age_ms, policy.allow_credentials
    return WireCorsPolicy(
        allow_origin_string_match=map(text_match, policy.allow_origins),
        allow_methods=",".join(policy.allow_methods),
        allow_headers=",".join(policy.allow_headers),
        expose_headers=",".join(policy.expose_headers),
        max_age="" if max_age_ms is None else str(max_age_ms // 1_000),
        allow_credentials=None if credentials is None else boolean(credentials),
        filter_enabled=RuntimeFractionalPercent(default_value=FractionalPercent(numerator=100)),
        forward_not_matching_preflights=boolean(policy.forward_unmatched_preflights),
    )
