"""Applies MeshConfig defaults to other resources."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from kvstore.mesh.access import AccessRule, AuthorizationPolicy, Condition, Source
from kvstore.mesh.model import Document
from kvstore.mesh.routing import DEFAULT_RETRIES, Retries, VirtualService
from kvstore.mesh.shapes import Match, TextMatch

__all__ = ("with_domains", "with_retries")


def with_retries(
    documents: list[Document[VirtualService]], retries: Retries | None
) -> list[Document[VirtualService]]:
    """Sets the default retry policy on all routes that specify none."""
    if retries is None:
        return documents
    return [replace(each, spec=_repeating(each.spec, retries)) for each in documents]


def _repeating(spec: VirtualService, retries: Retries) -> VirtualService:
    # Compare by identity: a route that explicitly sets the default values has an equal but distinct
    # object.
    http = (
        replace(route, retries=retries) if route.retries is DEFAULT_RETRIES else route
        for route in spec.http
    )
    return replace(spec, http=tuple(http))


# ---- trust domain aliases -----------------------------------------------------------------------

_PARTS: Final = 5
"""Number of slash-separated segments in an identity: `cluster.local/ns/shop/sa/order`."""


def with_domains(
    documents: list[Document[AuthorizationPolicy]], domains: tuple[str, ...]
) -> list[Document[AuthorizationPolicy]]:
    """Extends rules that name one of these trust domains to match all of them."""
    if len(domains) == 1:
        return documents
    return [
        replace(
            each,
            spec=replace(each.spec, rules=tuple(_alike(rule, domains) for rule in each.spec.rules)),
        )
        for each in documents
    ]


def _alike(rule: AccessRule, domains: tuple[str, ...]) -> AccessRule:
    return replace(
        rule,
        sources=tuple(_source(each, domains) for each in rule.sources),
        conditions=tuple(_condition(each, domains) for each in rule.conditions),
    )


def _source(found: Source, domains: tuple[str, ...]) -> Source:
    return replace(
        found,
        principals=_identities(found.principals, domains),
        not_principals=_identities(found.not_principals, domains),
        trust_domains=_firsts(found.trust_domains, domains),
        not_trust_domains=_firsts(found.not_trust_domains, domains),
    )


def _condition(found: Condition, domains: tuple[str, ...]) -> Condition:
    meant = {"source.principal": _identities, "source.trustDomain": _firsts}.get(found.key)
    if meant is None:
        return found
    return found._replace(
        values=meant(found.values, domains), not_values=meant(found.not_values, domains)
    )


def _identities(found: Iterable[TextMatch], domains: tuple[str, ...]) -> tuple[TextMatch, ...]:
    """Returns the principal matchers, each followed by its equivalents in the other domains."""
    return tuple(dict.fromkeys(it for each in found for it in (each, *_others(each, domains))))


def _others(found: TextMatch, domains: tuple[str, ...]) -> Iterator[TextMatch]:
    first, slash, rest = found.text.partition("/")
    if found.how is Match.SUFFIX:
        # The wildcard may cover part of the domain: `*.local/ns/shop/sa/order`.
        is_whole = found.text.count("/") == _PARTS - 1 and first != ""
        if is_whole and any(each.endswith(first) for each in domains):
            yield from (TextMatch(Match.EXACT, f"{each}/{rest}") for each in domains)
    elif slash and first in domains:
        yield from (TextMatch(found.how, f"{each}/{rest}") for each in domains)


def _firsts(found: Iterable[TextMatch], domains: tuple[str, ...]) -> tuple[TextMatch, ...]:
    """Returns the trust domain matchers with their equivalents for the other domains."""
    wanted = dict.fromkeys(found)
    if any(each.how is Match.EXACT and each.text in domains for each in wanted):
        wanted |= dict.fromkeys(TextMatch(Match.EXACT, each) for each in domains)
    return tuple(wanted)
