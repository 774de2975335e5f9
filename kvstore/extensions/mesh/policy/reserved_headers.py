"""Determines the request headers that a workload's policies set, which clients must not send."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.extensions.mesh.policy.precedence import JwtRules
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.settings import Authorizer, HttpAuthorizer

_READ_BY_PROXIES: Final = frozenset(
    (
        *("authorization", "cookie", "content-length", "content-type", "transfer-encoding"),
        *("x-api-client", "x-api-key", "x-api-plan", "x-request-id"),
        *("x-forwarded-client-cert", "x-forwarded-for", "x-forwarded-proto"),
    )
)
"""Credentials, framing and the proxies' own headers. A provider's pattern, such as `x-*`, does not
reserve them."""


class ReservedHeaders(NamedTuple):
    """The headers that are removed from a client's request."""

    names: tuple[StringMatch, ...]
    kept: frozenset[str]
    """Exceptions: the headers in which a client sends what the policies check."""

    def includes(self, name: str) -> bool:
        """Whether a header is removed."""
        if name.startswith(":") or name.lower() in self.kept:
            return False
        patterns = (StringMatch(how, _canonical(text)).regex for how, text in self.names)
        return any(re.fullmatch(each, _canonical(name)) for each in patterns)


def reserved_headers(tokens: JwtRules, authorizers: Iterable[Authorizer]) -> ReservedHeaders:
    """Returns the headers that receive a token's claims or a provider's response. They are reserved
    in all requests, including those without a token and those that no provider checks."""
    rules = [*tokens.common, *(rule for _, own in tokens.by_host for rule in own)]
    outputs = (
        name
        for each in rules
        for name in (each.output_payload_to_header, *each.output_claim_to_headers)
    )
    claims = {name.lower() for name in outputs if name}
    names = [StringMatch(Match.EXACT, name) for name in sorted(claims)]
    inputs = set(_READ_BY_PROXIES)
    for each in authorizers:
        if isinstance(each, HttpAuthorizer):
            # `*` names no header, and a request cannot do without all of them.
            names += (it for it in each.headers_to_upstream_on_allow if it.how is not Match.PRESENT)
            checked = each.include_request_headers_in_check
            inputs.update(it.text.lower() for it in checked if it.how is Match.EXACT)
    token_headers = {header.name.lower() for each in rules for header in each.from_headers}
    return ReservedHeaders(tuple(names), frozenset((inputs - claims) | token_headers))


def _canonical(name: str) -> str:
    return re.sub("[^a-z0-9]", "-", name.lower())
