"""Applies MeshConfig defaults to other resources."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from kvstore.extensions.mesh.access import AuthorizationPolicy, AuthorizationRule, Condition, Source
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.model import Document
from kvstore.extensions.mesh.routing import DEFAULT_RETRIES, Retries, VirtualService

__all__ = ("with_domains", "with_retries")


def with_retries(
    documents: list[Document[VirtualService]], retries: Retries | None
) -> list[Document[VirtualService]]:
    """Sets the default retry policy on all routes that specify none."""
    if retries is None:
        return documents
    return [replace(each, spec=_with_default_retries(each.spec, retries)) for each in documents]


def _with_default_retries(spec: VirtualService, retries: Retries) -> VirtualService:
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
            spec=replace(
                each.spec, rules=tuple(_with_aliases(rule, domains) for rule in each.spec.rules)
            ),
        )
        for each in documents
    ]


def _with_aliases(rule: AuthorizationRule, domains: tuple[str, ...]) -> AuthorizationRule:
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
        trust_domains=_trust_domains(found.trust_domains, domains),
        not_trust_domains=_trust_domains(found.not_trust_domains, domains),
    )


def _condition(found: Condition, domains: tuple[str, ...]) -> Condition:
    expand = {"source.principal": _identities, "source.trustDomain": _trust_domains}.get(found.key)
    if expand is None:
        return found
    return found._replace(
        values=expand(found.values, domains), not_values=expand(found.not_values, domains)
    )


def _identities(found: Iterable[StringMatch], domains: tuple[str, ...]) -> tuple[StringMatch, ...]:
    """Returns the principal matchers, each followed by its equivalents in the other domains."""
    return tuple(dict.fromkeys(it for each in found for it in (each, *_aliases(each, domains))))


def _aliases(found: StringMatch, domains: tuple[str, ...]) -> Iterator[StringMatch]:
    first, slash, rest = found.text.partition("/")
    if found.how is Match.SUFFIX:
        # The wildcard may cover part of the domain: `*.local/ns/shop/sa/order`.
        is_complete = found.text.count("/") == _PARTS - 1 and first != ""
        if is_complete and any(each.endswith(first) for each in domains):
            yield from (StringMatch(Match.EXACT, f"{each}/{rest}") for each in domains)
    elif slash and first in domains:
        yield from (StringMatch(found.how, f"{each}/{rest}") for each in domains)


def _trust_domains(
    found: Iterable[StringMatch], domains: tuple[str, ...]
) -> tuple[StringMatch, ...]:
    """Returns the trust domain matchers with their equivalents for the other domains."""
    matchers = dict.fromkeys(found)
    if any(each.how is Match.EXACT and each.text in domains for each in matchers):
        matchers |= dict.fromkeys(StringMatch(Match.EXACT, each) for each in domains)
    return tuple(matchers)
