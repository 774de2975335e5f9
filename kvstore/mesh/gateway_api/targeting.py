"""Applies access rules to a single Gateway of the Gateway API.

Documents choose it by `targetRefs`, which are stored as a selector with Istio's label for this. One
proxy may serve several Gateways. So the rules also get the ports and hosts of their own Gateway as
conditions, and are then like any others.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple, TypeAlias, TypeVar

from kvstore.mesh.access import (
    AccessRule,
    Action,
    AuthorizationPolicy,
    Condition,
    Operation,
    RequestAuthentication,
)
from kvstore.mesh.gateway import Gateway
from kvstore.mesh.gateway_selection import serves
from kvstore.mesh.model import Document
from kvstore.mesh.names import DocumentName
from kvstore.mesh.shapes import GATEWAY_LABELS, GATEWAY_NAME, Labels, Match, TextMatch, fits

__all__ = ("Aimed", "aimed_at", "rules_at", "tokens_at")

GuardT = TypeVar("GuardT", AuthorizationPolicy, RequestAuthentication)
_Places: TypeAlias = Mapping[int, tuple[TextMatch, ...]]
"""The hosts of a Gateway by their port. Without any, all hosts of the port belong to it."""


class Aimed(NamedTuple):
    """A Gateway, as far as access rules need it."""

    selector: Labels
    places: _Places


def aimed_at(gateways: Iterable[Document[Gateway]]) -> dict[DocumentName, Aimed]:
    """Returns all Gateways by their names. Each of the given documents is a single listener."""
    hosts: dict[DocumentName, dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    selectors: dict[DocumentName, Labels] = {}
    for each in gateways:
        name = each.parts[0].name
        selectors[name] = {**GATEWAY_LABELS, **each.spec.selector}
        for server in each.spec.servers:
            hosts[name][server.port] += (host.name for host in server.hosts)
    return {
        name: Aimed(
            selectors[name],
            {port: () if "*" in own else tuple(map(_host, own)) for port, own in by_port.items()},
        )
        for name, by_port in hosts.items()
    }


def _host(name: str) -> TextMatch:
    """Fits a host as clients send it, perhaps with a port."""
    front = ".+" if name.startswith("*") else ""
    return TextMatch(Match.REGEX, f"(?i){front}{re.escape(name.removeprefix('*'))}(:[0-9]+)?")


def _at(
    aimed: Mapping[DocumentName, Aimed], document: Document[GuardT], labels: Labels
) -> Aimed | None:
    """Returns the Gateway that a document is about, if a proxy with these labels serves it."""
    name = document.spec.selector.get(GATEWAY_NAME)
    if name is None or fits(document.spec.selector, labels):
        return None  # it counts as any other document, or not at all
    gateway = DocumentName(document.name.namespace, name)
    found = aimed.get(gateway)
    return found if found and serves(labels, gateway, found.selector) else None


def tokens_at(
    aimed: Mapping[DocumentName, Aimed],
    documents: Iterable[Document[RequestAuthentication]],
    labels: Labels,
) -> Iterator[Document[RequestAuthentication]]:
    """Returns the documents about tokens that count at a proxy because of its Gateways. Tokens are
    checked for everything that the proxy serves."""
    return (each for each in documents if _at(aimed, each, labels))


def rules_at(
    aimed: Mapping[DocumentName, Aimed],
    documents: Iterable[Document[AuthorizationPolicy]],
    labels: Labels,
    others: Iterable[Document[AuthorizationPolicy]],
) -> Iterator[Document[AuthorizationPolicy]]:
    """Returns the policies for single Gateways that count at a proxy with these labels. `others`
    are those that count there anyway."""
    allowing: list[tuple[Document[AuthorizationPolicy], Aimed]] = []
    for each in documents:
        found = _at(aimed, each, labels)
        if found is None:
            continue
        rules = (_within(rule, found.places) for rule in each.spec.rules)
        yield replace(
            each, spec=replace(each.spec, rules=tuple(inner for rule in rules for inner in rule))
        )
        if each.spec.action is Action.ALLOW and not each.spec.dry_run:
            allowing.append((each, found))
    if allowing and not any(
        each.spec.action is Action.ALLOW and not each.spec.dry_run for each in others
    ):
        # Who may call one Gateway says nothing about the others on the same proxy.
        document = allowing[0][0]
        rest = tuple(_outside([places for _, (_, places) in allowing]))
        # No written document has a slash in its name.
        name = DocumentName(document.name.namespace, f"{document.name.name}/others")
        yield replace(document, name=name, spec=AuthorizationPolicy(rules=rest), parts=(document,))


def _within(rule: AccessRule, places: _Places) -> Iterator[AccessRule]:
    """Restricts a rule to the ports and hosts of a Gateway."""
    for port, hosts in places.items():
        operations = tuple(
            replace(each, ports=(port,))
            for each in rule.operations or (Operation(),)
            if port in (each.ports or (port,))
        )
        if operations:
            yield AccessRule(rule.sources, operations, (*rule.conditions, *_named(hosts)))


def _named(hosts: tuple[TextMatch, ...]) -> tuple[Condition, ...]:
    return (Condition("request.headers", (":authority",), hosts),) if hosts else ()


def _outside(places: list[_Places]) -> Iterator[AccessRule]:
    """Fits everything that belongs to none of these Gateways."""
    ports = sorted({port for each in places for port in each})
    yield AccessRule(operations=(Operation(not_ports=tuple(ports)),))
    for port in ports:
        hosts = [each[port] for each in places if port in each]
        if all(hosts):
            others = tuple(host for own in hosts for host in own)
            elsewhere = Condition("request.headers", (":authority",), (), others)
            yield AccessRule(operations=(Operation(ports=(port,)),), conditions=(elsewhere,))
