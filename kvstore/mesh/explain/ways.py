"""Explains which routes apply to a host and which instances receive the traffic."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.mesh.entries import Resolution
from kvstore.mesh.envoy.backends import Backend, backend_of
from kvstore.mesh.envoy.detection import detection_of, outbound_obstacle
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.explain.findings import Finding
from kvstore.mesh.explain.wording import (
    connection_words,
    duration_words,
    extra_words,
    percent_words,
    request_words,
    retry_words,
)
from kvstore.mesh.lint.advice import listed
from kvstore.mesh.precedence import Routes
from kvstore.mesh.routing import Destination, HttpRoute, Target, shares
from kvstore.mesh.shapes import Labels, fits
from kvstore.mesh.workloads import labels_of
from kvstore.model.instances import Instance, Status
from kvstore.model.routability import routable

__all__ = ("Goal", "Way", "missing", "ways_of")

_NOT_HTTP: Final = "not HTTP"
"""The condition of the TCP fallback on a port with protocol detection."""


class Goal(NamedTuple):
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


class Way(NamedTuple):
    """A route: a class of requests and its destinations."""

    calls: str
    """A description of the matched requests. Empty means all remaining ones."""
    goals: tuple[Goal, ...] = ()
    timeout: str = ""
    """Empty if there is no timeout."""
    retries: str = ""
    more: tuple[str, ...] = ()
    """Other actions of the route."""


def ways_of(inquiry: Inquiry, found: Backend, routes: Routes) -> list[Way]:
    """Returns all routes in the order in which a proxy evaluates them."""
    if found.port.spoken.is_http:
        target = Target(Destination(found.host))
        http = routes.http or (HttpRoute(route=(target,), retries=inquiry.retries),)
        ways = [_http_way(inquiry, found, each) for each in http]
        detection = detection_of(inquiry, found) if routes.tcp or routes.http else None
        if detection and not outbound_obstacle(inquiry, found, detection):
            others = routes.tcp[0].route if routes.tcp else (target,)
            ways.insert(0, Way(_NOT_HTTP, _goals(inquiry, found, others)))
        return ways
    ways = [
        Way(_either(map(connection_words, each.match)), _goals(inquiry, found, each.route))
        for each in (routes.tls if found.port.spoken.is_encrypted else ())
    ]
    others = routes.tcp[0].route if routes.tcp else (Target(Destination(found.host)),)
    return [*ways, Way("", _goals(inquiry, found, others))]


def missing(ways: Iterable[Way], *, is_http: bool = True) -> Iterator[Finding]:
    """Reports the traffic that reaches no instance."""
    for way in ways:
        for goal in way.goals:
            if goal.problem:
                is_tcp = not is_http or way.calls == _NOT_HTTP
                what, effect = (
                    ("connections", "are closed")
                    if is_tcp
                    else ("requests", f"get a {goal.status}")
                )
                share = "" if goal.share == 1 else f"{percent_words(goal.share)} of "
                which = f" ({way.calls})" if way.calls else ""
                text = f"{goal.problem}, so {share}{what}{which} {effect}"
                yield Finding("instances", False, text)


def _http_way(inquiry: Inquiry, found: Backend, route: HttpRoute) -> Way:
    goals = _goals(inquiry, found, route.route)
    if status := route.invalid_backend_status:
        hosts = (target.destination.host for target, _ in shares(route.route))
        goals = tuple(
            goal
            if inquiry.exists(host)
            else goal._replace(problem=f"{host} does not exist", status=status)
            for goal, host in zip(goals, hosts, strict=True)
        )
    return Way(
        _either(map(request_words, route.match)),
        goals,
        duration_words(route.timeout_ms) if route.timeout_ms else "",
        retry_words(route.retries) if goals else "",
        tuple(extra_words(route)),
    )


def _either(matches: Iterable[str]) -> str:
    """Joins alternative matches. Returns an empty string if one of them matches everything."""
    words = list(matches)
    return " or ".join(words) if all(words) else ""


# ---- instances ----------------------------------------------------------------------------------


def _goals(inquiry: Inquiry, found: Backend, route: tuple[Target, ...]) -> tuple[Goal, ...]:
    targets = shares(route)
    whole = sum(weight for _, weight in targets)
    return tuple(_goal(inquiry, found, each, weight / whole) for each, weight in targets)


def _goal(inquiry: Inquiry, found: Backend, target: Target, share: float) -> Goal:
    host, subset, port = target.destination
    there = found if host == found.host else backend_of(inquiry, host, port or found.port.number)
    chosen: Sequence[Instance] = there.instances
    labels: Labels = {}
    if subset:
        rule = inquiry.rule(host)
        named = next((s.labels for s in rule.subsets if s.name == subset), None) if rule else None
        if named is None:
            return Goal(str(host), subset, share, (), (), f"{host} has no subset {subset}")
        labels = named
        chosen = [each for each in chosen if fits(labels, labels_of(each))]
    if there.lookup is Resolution.DYNAMIC_DNS:
        return Goal(str(host), subset, share, (host.name,))
    added = tuple(each.address for each, _ in there.endpoints if fits(labels, each.labels))
    used = _used(chosen, are_alone=not added)
    names = {each.name for each in used}
    others = tuple(f"{each.id} ({_state(each)})" for each in chosen if each.name not in names)
    name = f"subset {subset} of {host}" if subset else str(host)
    problem = ""
    if not (used or added):
        problem = f"{name} has no routable instance"
        problem += f": {listed(others)}" if others else ""
    getting = (*(each.id for each in used), *added)
    return Goal(str(host), subset, share, getting, others, problem)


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
