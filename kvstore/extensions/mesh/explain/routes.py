"""Explains which routes apply to a host and which instances receive the traffic."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.backends import Backend, backend_of
from kvstore.extensions.mesh.envoy.detection import detection_of, outbound_obstacle
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.explain.descriptions import (
    describe_actions,
    describe_http_match,
    describe_retries,
    describe_stream_match,
    format_duration_ms,
    format_percent,
)
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.policy.precedence import Routes
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.resources.common_types import matches_labels
from kvstore.extensions.mesh.resources.registry_entries import Resolution
from kvstore.extensions.mesh.resources.routing import (
    HttpRoute,
    Target,
    weighted_targets,
)
from kvstore.model.fields import Status
from kvstore.model.instances import Instance
from kvstore.model.routability import routable

_NOT_HTTP: Final = "not HTTP"
"""The condition of the TCP fallback on a port with protocol detection."""


class DestinationSummary(NamedTuple):
    """A host or subset that receives part of the traffic."""

    host: str
    subset: str
    """Empty for all instances."""
    share: float
    """The fraction of the route's traffic, from 0 to 1."""
    instances: tuple[str, ...]
    """The IDs of the instances that receive traffic, and the addresses of static endpoints."""
    others: tuple[str, ...] = ()
    """The instances that receive no traffic, such as `payment-3 (DOWN)`."""
    problem: str = ""
    """The reason if no instance receives the traffic."""
    status: int = 503
    """The HTTP status returned in that case."""


class RouteSummary(NamedTuple):
    """A route: a class of requests and its destinations."""

    calls: str
    """A description of the matched requests. Empty means all remaining ones."""
    destinations: tuple[DestinationSummary, ...] = ()
    timeout: str = ""
    """Empty if there is no timeout."""
    retries: str = ""
    more: tuple[str, ...] = ()
    """Other actions of the route."""


def summarize_routes(
    context: TranslationContext, backend: Backend, routes: Routes
) -> list[RouteSummary]:
    """Returns all routes in the order in which a proxy evaluates them."""
    others = routes.tcp_targets(backend.host)
    if backend.port.protocol.is_http:
        http = routes.http_or_default(backend.host, context.retries)
        summaries = [_http_summary(context, backend, each) for each in http]
        detection = detection_of(context, backend) if routes.tcp or routes.http else None
        if detection and not outbound_obstacle(context, backend, detection):
            summaries.insert(0, RouteSummary(_NOT_HTTP, _destinations(context, backend, others)))
        return summaries
    summaries = [
        RouteSummary(
            _either(map(describe_stream_match, each.match)),
            _destinations(context, backend, each.route),
        )
        for each in (routes.tls if backend.port.protocol.is_encrypted else ())
    ]
    return [*summaries, RouteSummary("", _destinations(context, backend, others))]


def missing(summaries: Iterable[RouteSummary], *, is_http: bool = True) -> Iterator[ExplainFinding]:
    """Reports the traffic that reaches no instance."""
    for summary in summaries:
        for destination in summary.destinations:
            if destination.problem:
                is_tcp = not is_http or summary.calls == _NOT_HTTP
                what, effect = (
                    ("connections", "are closed")
                    if is_tcp
                    else ("requests", f"get a {destination.status}")
                )
                share = "" if destination.share == 1 else f"{format_percent(destination.share)} of "
                which = f" ({summary.calls})" if summary.calls else ""
                text = f"{destination.problem}, so {share}{what}{which} {effect}"
                yield ExplainFinding("instances", False, text)


def _http_summary(context: TranslationContext, backend: Backend, route: HttpRoute) -> RouteSummary:
    destinations = _destinations(context, backend, route.route)
    if status := route.invalid_backend_status:
        hosts = (target.destination.host for target, _ in weighted_targets(route.route))
        destinations = tuple(
            destination
            if context.exists(host)
            else destination._replace(problem=f"{host} does not exist", status=status)
            for destination, host in zip(destinations, hosts, strict=True)
        )
    return RouteSummary(
        _either(map(describe_http_match, route.match)),
        destinations,
        format_duration_ms(route.timeout_ms) if route.timeout_ms else "",
        describe_retries(route.retries) if destinations else "",
        tuple(describe_actions(route)),
    )


def _either(matches: Iterable[str]) -> str:
    """Joins alternative matches. Returns an empty string if one of them matches everything."""
    words = list(matches)
    return " or ".join(words) if all(words) else ""


# ---- instances ----------------------------------------------------------------------------------


def _destinations(
    context: TranslationContext, backend: Backend, route: tuple[Target, ...]
) -> tuple[DestinationSummary, ...]:
    targets = weighted_targets(route)
    total = sum(weight for _, weight in targets)
    return tuple(_destination(context, backend, each, weight / total) for each, weight in targets)


def _destination(
    context: TranslationContext, backend: Backend, target: Target, share: float
) -> DestinationSummary:
    host, subset, port = target.destination
    upstream = (
        backend if host == backend.host else backend_of(context, host, port or backend.port.number)
    )
    labels = context.subset(host, subset)
    if labels is None:
        return DestinationSummary(
            str(host), subset, share, (), (), f"{host} has no subset {subset}"
        )
    chosen = [each for each in upstream.instances if matches_labels(labels, labels_of(each))]
    if upstream.lookup is Resolution.DYNAMIC_DNS:
        return DestinationSummary(str(host), subset, share, (host.name,))
    added = tuple(
        each.address for each, _ in upstream.endpoints if matches_labels(labels, each.labels)
    )
    used = _used(chosen, are_alone=not added)
    names = {each.name for each in used}
    others = tuple(f"{each.id} ({_state(each)})" for each in chosen if each.name not in names)
    name = f"subset {subset} of {host}" if subset else str(host)
    problem = ""
    if not (used or added):
        problem = f"{name} has no routable instance"
        problem += f": {format_list(others)}" if others else ""
    receiving = (*(each.id for each in used), *added)
    return DestinationSummary(str(host), subset, share, receiving, others, problem)


def _state(instance: Instance) -> str:
    """Returns why an instance receives no traffic."""
    if instance.status is not Status.UP:
        return instance.status
    return "stale" if instance.weight else "weight 0"


def _used(instances: Sequence[Instance], *, are_alone: bool) -> Sequence[Instance]:
    """Returns the instances that receive traffic. DEGRADED and zero-weight instances are used only
    if there are no others."""
    good = (Status.UP, Status.UNKNOWN)
    healthy = routable([each for each in instances if each.status in (*good, Status.DEGRADED)])
    used = [each for each in healthy if each.status in good and each.weight]
    if used or not are_alone:
        return used
    return healthy
