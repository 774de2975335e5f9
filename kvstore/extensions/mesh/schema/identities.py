"""Resolves `cluster.local` in principals to the mesh's trust domain.

Istio policies use `cluster.local` regardless of the actual trust domain. Read literally in a mesh
with another domain, a DENY policy would never match.
"""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.names import DOMAIN

__all__ = ("resolve_trust_domain", "resolve_principal")

_PARTS: Final = 5
"""Number of slash-separated segments in an identity: `cluster.local/ns/shop/sa/order`."""


def resolve_principal(matcher: StringMatch, domain: str) -> StringMatch:
    """Returns the principal matcher rewritten for the given trust domain."""
    first, slash, rest = matcher.text.partition("/")
    if matcher.how is Match.SUFFIX:
        # The wildcard may cover part of the domain: `*.local/ns/shop/sa/order`.
        is_complete = matcher.text.count("/") == _PARTS - 1 and first != ""
        if is_complete and DOMAIN.endswith(first):
            return StringMatch(Match.EXACT, f"{domain}/{rest}")
        return matcher
    if first == DOMAIN and slash:
        return StringMatch(matcher.how, f"{domain}/{rest}")
    if matcher.how is Match.PREFIX and not slash and DOMAIN.startswith(first):
        return StringMatch(Match.PREFIX, f"{domain}/")
    return matcher


def resolve_trust_domain(matcher: StringMatch, domain: str) -> StringMatch:
    """Returns the trust domain matcher rewritten for the given trust domain."""
    matches_default_domain = {
        Match.EXACT: matcher.text == DOMAIN,
        Match.PREFIX: DOMAIN.startswith(matcher.text),
        Match.SUFFIX: DOMAIN.endswith(matcher.text),
    }
    return StringMatch(Match.EXACT, domain) if matches_default_domain.get(matcher.how) else matcher
