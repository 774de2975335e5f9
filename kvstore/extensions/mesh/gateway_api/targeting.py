"""Scopes security policies to a single Gateway API Gateway.

Policies target it with `targetRefs`, which is stored as a selector on Istio's gateway name label.
One proxy may serve several Gateways, so each rule is restricted to its Gateway's ports and
hostnames and is then handled like any other rule.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from kvstore.extensions.mesh.names import ResourceName, covers
from kvstore.extensions.mesh.policy.gateway_selection import GatewayProcess, serves
from kvstore.extensions.mesh.resources.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    Condition,
    Operation,
    RequestAuthentication,
)
from kvstore.extensions.mesh.resources.common_types import (
    GATEWAY_LABELS,
    GATEWAY_NAME,
    Labels,
    Match,
    StringMatch,
    matches_labels,
)
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import MeshResource, group_by_key

type _HostsByPort = Mapping[int, tuple[str, ...]]
"""A Gateway's hostnames by port. `*` means all hosts on the port."""


class TargetGateway(NamedTuple):
    """The selector, ports and hostnames of a Gateway that policies can target."""

    selector: Labels
    namespaces: tuple[str, ...]
    """The namespaces whose gateways may serve it."""
    hosts_by_port: _HostsByPort


def target_gateways(gateways: Iterable[MeshResource[Gateway]]) -> dict[ResourceName, TargetGateway]:
    """Returns all Gateways by name. Each input resource is one translated listener."""
    hosts: dict[ResourceName, dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    specs: dict[ResourceName, Gateway] = {}
    for each in gateways:
        name = each.parts[0].name
        specs[name] = each.spec
        for server in each.spec.servers:
            hosts[name][server.port] += (host.name for host in server.hosts)
    return {
        name: TargetGateway(
            {**GATEWAY_LABELS, **specs[name].selector},
            specs[name].namespaces,
            {port: ("*",) if "*" in own else tuple(own) for port, own in by_port.items()},
        )
        for name, by_port in hosts.items()
    }


def _host(name: str) -> StringMatch:
    """Returns a matcher for a `Host` header with an optional port."""
    if name == "*":
        return StringMatch(Match.PRESENT)
    front = ".+" if name.startswith("*") else ""
    return StringMatch(Match.REGEX, f"(?i){front}{re.escape(name.removeprefix('*'))}(:[0-9]+)?")


def _at[PolicyT: (AuthorizationPolicy, RequestAuthentication)](
    targets: Mapping[ResourceName, TargetGateway],
    resource: MeshResource[PolicyT],
    process: GatewayProcess,
) -> TargetGateway | None:
    """Returns the Gateway that a policy targets, if the process serves it."""
    name = resource.spec.selector.get(GATEWAY_NAME)
    if name is None or matches_labels(resource.spec.selector, process.labels):
        return None  # it applies as an ordinary policy, or not at all
    gateway = ResourceName(resource.name.namespace, name)
    found = targets.get(gateway)
    return found if found and serves(process, gateway, found.selector, found.namespaces) else None


def tokens_at(
    targets: Mapping[ResourceName, TargetGateway],
    resources: Iterable[MeshResource[RequestAuthentication]],
    process: GatewayProcess,
) -> Iterator[MeshResource[RequestAuthentication]]:
    """Returns the RequestAuthentications that target a Gateway served by this proxy."""
    return (each for each in resources if _at(targets, each, process))


def tokens_by_host(
    targets: Mapping[ResourceName, TargetGateway],
    resources: Iterable[MeshResource[RequestAuthentication]],
    process: GatewayProcess,
    ports: Container[int],
) -> list[tuple[StringMatch, list[MeshResource[RequestAuthentication]]]]:
    """Returns the Gateways' hosts on a listener with these port numbers, the most exact first, each
    with the resources that target its Gateway. Only the first host that matches a request applies,
    so that the issuers of one Gateway cannot vouch for requests to another."""

    def hostnames(gateway: TargetGateway | None) -> list[str]:
        hosts_by_port = gateway.hosts_by_port.items() if gateway else ()
        return [name for port, names in hosts_by_port if port in ports for name in names]

    by_name = group_by_key(
        (name, each) for each in resources for name in hostnames(_at(targets, each, process))
    )
    served = (
        it
        for name, it in targets.items()
        if by_name and serves(process, name, it.selector, it.namespaces)
    )
    names = {
        name for it in served for name in hostnames(it) if any(covers(own, name) for own in by_name)
    }
    ordered = sorted(names, key=lambda name: (name.startswith("*"), -len(name), name))
    return [(_host(name), by_name.get(name, [])) for name in ordered]


def rules_at(
    targets: Mapping[ResourceName, TargetGateway],
    resources: Iterable[MeshResource[AuthorizationPolicy]],
    process: GatewayProcess,
    others: Iterable[MeshResource[AuthorizationPolicy]],
) -> Iterator[MeshResource[AuthorizationPolicy]]:
    """Yields the policies that target a Gateway served by this proxy. `others` are the policies
    that apply to the proxy itself."""
    targeted = [(each, found) for each in resources if (found := _at(targets, each, process))]
    allowing = [(each, found) for each, found in targeted if _is_enforced_allow(each)]
    for each, found in targeted:
        # An ALLOW for `*.example.com` must not open `api.example.com` of another Gateway.
        is_allow = each.spec.action is Action.ALLOW
        rivals = [it.hosts_by_port for _, it in allowing if is_allow and it is not found]
        rules = (_within(rule, found.hosts_by_port, rivals) for rule in each.spec.rules)
        yield replace(
            each, spec=replace(each.spec, rules=tuple(inner for rule in rules for inner in rule))
        )
    if allowing and not any(map(_is_enforced_allow, others)):
        # An ALLOW policy for one Gateway must not deny traffic to the others on the same proxy.
        resource = allowing[0][0]
        rest = tuple(_outside([found.hosts_by_port for _, found in allowing]))
        # A user's resource cannot have a slash in its name.
        name = ResourceName(resource.name.namespace, f"{resource.name.name}/others")
        yield replace(resource, name=name, spec=AuthorizationPolicy(rules=rest), parts=(resource,))


def _is_enforced_allow(policy: MeshResource[AuthorizationPolicy]) -> bool:
    return policy.spec.action is Action.ALLOW and not policy.spec.dry_run


def _within(
    rule: AuthorizationRule, hosts_by_port: _HostsByPort, rivals: Sequence[_HostsByPort]
) -> Iterator[AuthorizationRule]:
    """Restricts a rule to a Gateway's ports and hosts, excluding hosts that one of `rivals` matches
    more specifically."""
    for port, hosts in hosts_by_port.items():
        operations = tuple(
            replace(each, ports=(port,))
            for each in rule.operations or (Operation(),)
            if port in (each.ports or (port,))
        )
        if operations:
            taken = dict.fromkeys(
                name
                for each in rivals
                for name in each.get(port, ())
                if name not in hosts and any(covers(own, name) for own in hosts)
            )
            yield AuthorizationRule(
                rule.sources, operations, (*rule.conditions, *_named(hosts, taken))
            )


def _named(hosts: Sequence[str], not_hosts: Iterable[str]) -> tuple[Condition, ...]:
    values = () if "*" in hosts else tuple(map(_host, hosts))
    condition = Condition("request.headers", (":authority",), values, tuple(map(_host, not_hosts)))
    return (condition,) if condition.values or condition.not_values else ()


def _outside(hosts_by_port: list[_HostsByPort]) -> Iterator[AuthorizationRule]:
    """Yields rules that match all traffic outside these Gateways."""
    ports = sorted({port for each in hosts_by_port for port in each})
    yield AuthorizationRule(operations=(Operation(not_ports=tuple(ports)),))
    for port in ports:
        hosts = [host for each in hosts_by_port for host in each.get(port, ())]
        if "*" not in hosts:
            yield AuthorizationRule(
                operations=(Operation(ports=(port,)),), conditions=_named((), hosts)
            )
