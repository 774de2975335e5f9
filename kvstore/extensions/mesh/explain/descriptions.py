"""Short human-readable descriptions of resource fields."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvstore.base.parsing.go_values import format_duration
from kvstore.extensions.mesh.gateway_api.descriptions import AnySpec, subject_of
from kvstore.extensions.mesh.gateway_api.values import Namespace
from kvstore.extensions.mesh.names import ROOT_NAMESPACE
from kvstore.extensions.mesh.resources.access import AuthorizationRule, Condition, Operation, Source
from kvstore.extensions.mesh.resources.common_types import ONE_MILLION, Labels, Match, StringMatch
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.extensions.mesh.resources.registry_entries import (
    Endpoint,
    KubernetesService,
    ServiceEntry,
)
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRY_ON,
    HttpMatch,
    HttpRoute,
    Retries,
    StreamMatch,
    VirtualService,
)
from kvstore.extensions.mesh.resources.settings import MeshSettings
from kvstore.extensions.mesh.resources.traffic import (
    ConnectionPool,
    DestinationRule,
    LoadBalancer,
    TrafficPolicy,
)

_MATCH_FORMATS: Final = {
    Match.EXACT: "is {}",
    Match.PREFIX: "starts with {}",
    Match.PATH: "is {} or below it",
    Match.SUFFIX: "ends with {}",
    Match.REGEX: "matches {}",
    Match.TEMPLATE: "matches template {}",
    Match.PRESENT: "is present",
}

_WILDCARD_FORMATS: Final = {Match.PREFIX: "{}*", Match.SUFFIX: "*{}", Match.PRESENT: "*"}


def format_duration_ms(ms: int) -> str:
    """Formats a duration as in a manifest: `1m30s`."""
    return format_duration(ms / 1000, "h", "m", "s", "ms")


def format_percent(share: float) -> str:
    """Formats a fraction between 0 and 1 as a percentage."""
    return f"{share * 100:.4g}%"


def format_labels(labels: Labels) -> str:
    """Formats labels as `version=v1, blue=true`."""
    return ", ".join(f"{name}={value}" for name, value in labels.items())


def describe_subject(resource: AnyResource) -> str:
    """Describes the hosts or workloads to which a resource applies."""
    spec = resource.spec
    if isinstance(spec, VirtualService | ServiceEntry):
        return ", ".join(map(str, spec.hosts)) or "delegate routes"
    if isinstance(spec, Endpoint):
        return spec.address
    if isinstance(spec, EndpointSlice):
        ready = sum(each.is_ready for each in spec.endpoints)
        return f"{spec.service or 'no Service'}: {ready} of {len(spec.endpoints)} endpoints ready"
    if isinstance(spec, Gateway):
        return ", ".join(dict.fromkeys(str(host.name) for it in spec.servers for host in it.hosts))
    if isinstance(spec, DestinationRule | KubernetesService):
        return str(spec.host)
    if isinstance(spec, AnySpec):
        return subject_of(spec)
    if isinstance(spec, MeshSettings):
        return "the whole mesh"
    if isinstance(spec, Namespace):
        return format_labels(spec.labels)
    default = "the whole mesh" if resource.name.namespace == ROOT_NAMESPACE else "all instances"
    return format_labels(spec.selector) or default


def _text(found: StringMatch) -> str:
    return _MATCH_FORMATS[found.how].format(found.text or '""')


# ---- requests -----------------------------------------------------------------------------------


def describe_http_match(match: HttpMatch) -> str:
    """Describes an HTTP match. Returns an empty string if it matches everything."""
    return " and ".join(_conditions(match))


def _conditions(match: HttpMatch) -> Iterator[str]:
    if match.uri and not (match.uri.how is Match.PREFIX and match.uri.text in ("", "/")):
        yield f"path {_text(match.uri)}"
    parts = {"method": match.method, "host": match.authority, "scheme": match.scheme}
    for name, part in parts.items():
        if part:
            yield f"{name} {_text(part)}"
    by_prefix = {"": match.headers, "not: ": match.without_headers, "?": match.query_params}
    for prefix, matchers in by_prefix.items():
        for name, matcher in matchers.items():
            yield f"{prefix}{name} {_text(matcher)}"
    for prefix, claims in (("", match.claims), ("not: ", match.without_claims)):
        for path, matcher in claims.items():
            yield f"{prefix}claim {'.'.join(path)} {_text(matcher)}"


def describe_stream_match(match: StreamMatch) -> str:
    """Describes a connection match. Returns an empty string if it matches everything."""
    return f"for {' or '.join(match.sni_hosts)}" if match.sni_hosts else ""


def describe_retries(retries: Retries) -> str:
    """Formats a retry policy as `2, on connect-failure`, omitting defaults."""
    if not retries.attempts:
        return "none"
    words = [str(retries.attempts)]
    if retries.per_try_timeout_ms:
        words.append(f"{format_duration_ms(retries.per_try_timeout_ms)} each")
    if retries.retry_on != DEFAULT_RETRY_ON or retries.retry_codes:
        conditions = [each for each in retries.retry_on if each != "retriable-status-codes"]
        words.append(f"on {', '.join([*conditions, *map(str, retries.retry_codes)])}")
    return ", ".join(words)


def describe_actions(route: HttpRoute) -> Iterator[str]:
    """Describes a route's redirect, direct response, faults, mirrors and rewrite."""
    if route.redirect:
        found = route.redirect
        where = f"{found.authority}{found.uri or found.prefix_rewrite}" or found.scheme
        yield f"redirect to {where or 'another port'} ({found.redirect_code})"
    if route.direct_response:
        yield f"direct response with status {route.direct_response.status}"
    if route.fault and route.fault.delay:
        delay = route.fault.delay
        share = format_percent(delay.per_million / ONE_MILLION)
        yield f"{share} delayed by {format_duration_ms(delay.fixed_delay_ms)} (fault injection)"
    if route.fault and route.fault.abort:
        abort = route.fault.abort
        status = abort.http_status or f"gRPC status {abort.grpc_status}"
        yield (
            f"{format_percent(abort.per_million / ONE_MILLION)} aborted with {status} (fault "
            "injection)"
        )
    for mirror in route.mirrors:
        share = format_percent(mirror.per_million / ONE_MILLION)
        yield f"{share} mirrored to {mirror.destination.host}"
    if route.rewrite:
        yield "path or host is rewritten"


# ---- traffic policies ---------------------------------------------------------------------------


def describe_traffic_policy(policy: TrafficPolicy) -> Iterator[str]:
    """Describes a traffic policy, omitting defaults."""
    if policy.load_balancer:
        yield from _balancer(policy.load_balancer)
    if policy.connection_pool:
        yield from _limits(policy.connection_pool)
    if policy.locality_settings.enabled:
        yield "nearby instances are preferred"
    if found := policy.outlier_detection:
        errors = found.consecutive5xx_errors or found.consecutive_gateway_errors
        if errors:
            out = format_duration_ms(found.base_ejection_time_ms)
            yield f"an instance is ejected for {out} after {errors} consecutive errors"
    if policy.tls:
        yield f"tls {policy.tls.mode}"


def _balancer(found: LoadBalancer) -> Iterator[str]:
    hashed = found.consistent_hash
    if hashed is None:
        yield found.simple
    else:
        key = hashed.http_header_name or hashed.http_query_parameter_name
        key = key or (hashed.http_cookie.name if hashed.http_cookie else "address")
        yield f"consistent hash on {key}"


def _limits(pool: ConnectionPool) -> Iterator[str]:
    for limit, what in (
        (pool.tcp.max_connections, "connections"),
        (pool.http.http1_max_pending_requests, "pending requests"),
        (pool.http.http2_max_requests, "requests in flight"),
    ):
        if limit:
            yield f"at most {limit} {what}"


# ---- authorization rules ------------------------------------------------------------------------


def describe_rule(rule: AuthorizationRule) -> str:
    """Formats a rule as `order.shop: GET /api/*`."""
    sources = " or ".join(filter(None, map(_source, rule.sources))) or "any caller"
    what = " or ".join(filter(None, map(_operation, rule.operations)))
    more = " and ".join(map(_condition, rule.conditions))
    return sources + (f": {what}" if what else "") + (f", if {more}" if more else "")


def _source(found: Source) -> str:
    accounts = [f"{each.service}.{each.namespace}" for each in found.service_accounts]
    parts = [
        ", ".join((*map(_principal, found.principals), *accounts)),
        ", ".join(_pattern(each) for each in found.request_principals),
        ", ".join(f"namespace {_pattern(each)}" for each in found.namespaces),
        ", ".join(f"domain {_pattern(each)}" for each in found.trust_domains),
        ", ".join((*found.ip_blocks, *found.remote_ip_blocks)),
        _except(f"{each.service}.{each.namespace}" for each in found.not_service_accounts),
        _except(map(_principal, found.not_principals)),
        _except(_pattern(each) for each in found.not_request_principals),
        _except(f"namespace {_pattern(each)}" for each in found.not_namespaces),
        _except(f"domain {_pattern(each)}" for each in found.not_trust_domains),
        _except((*found.not_ip_blocks, *found.not_remote_ip_blocks)),
    ]
    return " ".join(filter(None, parts))


def _principal(found: StringMatch) -> str:
    """Shortens `cluster.local/ns/shop/sa/order` to `order.shop`."""
    parts = found.text.split("/")
    if found.how is Match.EXACT and len(parts) == 5 and parts[1::2] == ["ns", "sa"]:
        return f"{parts[4]}.{parts[2]}"
    return _pattern(found)


def _pattern(found: StringMatch) -> str:
    """Formats a matcher with wildcards, as in a manifest."""
    return _WILDCARD_FORMATS.get(found.how, "{}").format(found.text)


def _operation(found: Operation) -> str:
    parts = [
        ", ".join(map(_pattern, found.methods)),
        ", ".join(map(_pattern, found.hosts)),
        ", ".join(map(_pattern, found.paths)),
        ", ".join(f"port {each}" for each in found.ports),
        _except(map(_pattern, found.not_methods)),
        _except(map(_pattern, found.not_hosts)),
        _except(map(_pattern, found.not_paths)),
        _except(f"port {each}" for each in found.not_ports),
    ]
    return " ".join(filter(None, parts))


def _condition(found: Condition) -> str:
    key = found.key + "".join(f"[{name}]" for name in found.names)
    included = [f"is {', '.join(map(_pattern, found.values))}"] if found.values else []
    excluded = [f"is not {', '.join(map(_pattern, found.not_values))}"] if found.not_values else []
    return f"{key} {' and '.join(included + excluded)}"


def _except(words: Iterable[str]) -> str:
    listed = ", ".join(words)
    return f"except {listed}" if listed else ""
