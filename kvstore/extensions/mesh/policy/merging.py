"""Merges delegate VirtualServices into their roots, and DestinationRules into the policy for a
subset and port."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch, is_visible
from kvstore.extensions.mesh.resources.model import MeshResource, Remark
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRIES,
    Headers,
    HttpMatch,
    HttpRoute,
    VirtualService,
)
from kvstore.extensions.mesh.resources.traffic import DestinationRule, TrafficPolicy
from kvstore.extensions.mesh.schema.expansion import check_expansion

# ---- delegation ---------------------------------------------------------------------------------


def with_delegates(
    root: MeshResource[VirtualService], others: Mapping[ResourceName, MeshResource[VirtualService]]
) -> tuple[VirtualService, list[Remark]]:
    """Inlines the routes of a VirtualService's delegates. Also returns warnings about them."""
    if not any(route.delegate for route in root.spec.http):
        return root.spec, []
    routes: list[HttpRoute] = []
    remarks: list[Remark] = []
    names = {route.delegate for route in root.spec.http if route.delegate}
    problems = {name: _delegate_error(root, name, others.get(name)) for name in names}
    for at, route in enumerate(root.spec.http):
        if route.delegate is None:
            routes.append(route)
            continue
        other = others.get(route.delegate)
        problem = problems[route.delegate]
        if other is None or problem:
            remarks.append(Remark(f"spec.http[{at}].delegate", problem))
            continue
        for inner_at, inner in enumerate(other.spec.http):
            joined = _merge_route(route, inner, root.spec.gateways)
            if joined is None:
                text = f"http[{inner_at}] of {other.name} conflicts with this match"
                remarks.append(Remark(f"spec.http[{at}].match", f"{text} and is ignored"))
            else:
                authors = (root.name.namespace, other.name.namespace)
                routes.append(replace(joined, authors=authors))
    return replace(root.spec, http=tuple(routes)), remarks


def _delegate_error(
    root: MeshResource[VirtualService],
    name: ResourceName,
    other: MeshResource[VirtualService] | None,
) -> str:
    if other is None:
        return f"VirtualService {name} does not exist, so requests get a 404"
    if other.spec.hosts:
        return f"{name} cannot be a delegate because it has hosts"
    if not is_visible(other.spec.export_to, root.name.namespace):
        return f"{name} is not exported to {root.name.namespace}"
    outer = (it for route in root.spec.http if route.delegate == name for it in route.copies())
    merged = ((each, it) for each in outer for route in other.spec.http for it in route.copies())
    try:
        check_expansion(merged, len(root.spec.hosts))
    except ValueError as error:
        return f"{name} is ignored: together with this resource's matches, {error}"
    return ""


def _merge_route(
    root: HttpRoute, inner: HttpRoute, gateways: tuple[ResourceName, ...]
) -> HttpRoute | None:
    """Merges a root route with a delegate's route, whose settings take precedence. Returns None if
    no request can match both. `gateways` are those of the root VirtualService."""
    matches = [
        found
        for outer in root.match or (HttpMatch(),)
        for own in inner.match or (HttpMatch(),)
        if (found := _intersect(outer, own, gateways)) is not None
    ]
    if not matches:
        return None
    is_open = not root.match and not inner.match
    return replace(
        inner,
        name="-".join(name for name in (root.name, inner.name) if name),
        match=() if is_open else tuple(matches),
        rewrite=inner.rewrite or root.rewrite,
        timeout_ms=inner.timeout_ms or root.timeout_ms,
        retries=root.retries if inner.retries == DEFAULT_RETRIES else inner.retries,
        fault=inner.fault or root.fault,
        mirrors=inner.mirrors or root.mirrors,
        cors_policy=inner.cors_policy or root.cors_policy,
        headers=root.headers if inner.headers == Headers() else inner.headers,
    )


def _intersect(
    root: HttpMatch, inner: HttpMatch, gateways: tuple[ResourceName, ...]
) -> HttpMatch | None:
    """Returns the intersection of two matches, or None if it is empty."""
    uri = inner.uri or root.uri
    bound_gateways = root.gateways
    if inner.gateways:
        # Delegation must not expose a mesh-only route at a gateway.
        bound_gateways = tuple(
            each for each in inner.gateways if each in (root.gateways or gateways)
        )
        if not bound_gateways:
            return None
    if root.uri and inner.uri and not _lies_within(inner.uri, root.uri):
        return None
    for one, other in (
        (root.method, inner.method),
        (root.authority, inner.authority),
        (root.scheme, inner.scheme),
        (root.port, inner.port),
        (root.source_namespace, inner.source_namespace),
    ):
        if one and other and one != other:
            return None
    pairs = (
        (root.headers, inner.headers),
        (root.without_headers, inner.without_headers),
        (root.query_params, inner.query_params),
        (root.source_labels, inner.source_labels),
    )
    if any(one[name] != other[name] for one, other in pairs for name in one.keys() & other.keys()):
        return None
    return HttpMatch(
        name="-".join(name for name in (root.name, inner.name) if name),
        uri=uri,
        ignore_uri_case=inner.ignore_uri_case if inner.uri else root.ignore_uri_case,
        headers={**root.headers, **inner.headers},
        without_headers={**root.without_headers, **inner.without_headers},
        method=inner.method or root.method,
        authority=inner.authority or root.authority,
        scheme=inner.scheme or root.scheme,
        query_params={**root.query_params, **inner.query_params},
        claims={**root.claims, **inner.claims},
        without_claims={**root.without_claims, **inner.without_claims},
        port=inner.port or root.port,
        source_labels={**root.source_labels, **inner.source_labels},
        source_namespace=inner.source_namespace or root.source_namespace,
        gateways=bound_gateways,
        stat_prefix=inner.stat_prefix or root.stat_prefix,
    )


def _lies_within(inner: StringMatch, root: StringMatch) -> bool:
    if root.how is Match.PREFIX:
        return inner.how is not Match.REGEX and inner.text.startswith(root.text)
    return inner == root


# ---- DestinationRules ---------------------------------------------------------------------------


def merge_rules(rules: Iterable[DestinationRule]) -> DestinationRule:
    """Merges the rules for one host, given oldest first. The result has all their subsets and the
    first traffic policy."""
    first, *others = rules
    subsets = {subset.name: subset for subset in first.subsets}
    policy = first.traffic_policy
    for each in others:
        policy = policy or each.traffic_policy
        for subset in each.subsets:
            subsets.setdefault(subset.name, subset)
    return replace(first, subsets=tuple(subsets.values()), traffic_policy=policy)


def traffic_policy_of(rule: DestinationRule | None, subset: str, port: int) -> TrafficPolicy:
    """Returns the traffic policy for a subset and service port. An empty subset means the whole
    host.

    Each part that the subset sets replaces the host's entirely. Port-level settings replace all
    parts, even those that they leave unset.
    """
    if rule is None:
        return TrafficPolicy()
    found = _on_port(rule.traffic_policy or TrafficPolicy(), port)
    own = next((each.traffic_policy for each in rule.subsets if each.name == subset), None)
    if own is None:
        return found
    return _on_port(
        TrafficPolicy(
            own.load_balancer or found.load_balancer,
            own.connection_pool or found.connection_pool,
            own.outlier_detection or found.outlier_detection,
            own.tls or found.tls,
            own.retry_budget or found.retry_budget,
            own.port_level_settings,
        ),
        port,
    )


def _on_port(policy: TrafficPolicy, port: int) -> TrafficPolicy:
    for_port = policy.port_level_settings.get(port)
    if for_port is None:
        return replace(policy, port_level_settings={})
    return replace(for_port, retry_budget=policy.retry_budget)
