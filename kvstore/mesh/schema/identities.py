"""Resolves `cluster.local` in principals to the mesh's trust domain.

Istio policies use `cluster.local` regardless of the actual trust domain. Read literally in a mesh
with another domain, a DENY policy would never match.
"""

from __future__ import annotations

from typing import Final

from kvstore.mesh.names import DOMAIN
from kvstore.mesh.shapes import Match, TextMatch

__all__ = ("domain_meant", "identity_meant")

_PARTS: Final = 5
"""Number of slash-separated segments in an identity: `cluster.local/ns/shop/sa/order`."""


def identity_meant(found: TextMatch, domain: str) -> TextMatch:
    """Returns the principal matcher rewritten for the given trust domain."""
    first, slash, rest = found.text.partition("/")
    if found.how is Match.SUFFIX:
        # The wildcard may cover part of the domain: `*.local/ns/shop/sa/order`.
        is_whole = found.text.count("/") == _PARTS - 1 and first != ""
        if is_whole and DOMAIN.endswith(first):
            return TextMatch(Match.EXACT, f"{domain}/{rest}")
        return found
    if first == DOMAIN and slash:
        return TextMatch(found.how, f"{domain}/{rest}")
    if found.how is Match.PREFIX and not slash and DOMAIN.startswith(first):
        return TextMatch(Match.PREFIX, f"{domain}/")
    return found


def domain_meant(found: TextMatch, domain: str) -> TextMatch:
    """Returns the trust domain matcher rewritten for the given trust domain."""
    means_own = {
        Match.EXACT: found.text == DOMAIN,
        Match.PREFIX: DOMAIN.startswith(found.text),
        Match.SUFFIX: DOMAIN.endswith(found.text),
    }
    return TextMatch(Match.EXACT, domain) if means_own.get(found.how) else found
