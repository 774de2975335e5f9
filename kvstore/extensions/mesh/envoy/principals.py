"""Translates the sources of authorization rules into Envoy RBAC principals.

A mesh identity is `spiffe://DOMAIN/ns/NAMESPACE/sa/SERVICE`. A caller without a certificate has no
identity and matches no identity rule.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

from envoy.config.core.v3.address_pb2 import CidrRange
from envoy.config.rbac.v3.rbac_pb2 import Principal, SourcedMetadata
from envoy.config.route.v3.route_components_pb2 import HeaderMatcher
from envoy.type.matcher.v3.metadata_pb2 import MetadataMatcher
from envoy.type.matcher.v3.regex_pb2 import RegexMatcher
from envoy.type.matcher.v3.string_pb2 import StringMatcher
from envoy.type.matcher.v3.value_pb2 import ListMatcher, OrMatcher, ValueMatcher

from kvstore.extensions.mesh.envoy.matching import text_match
from kvstore.extensions.mesh.envoy.messages import number
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.model.fields import ServiceName

_SPIFFE: Final = "spiffe://"
TOKEN_FILTER: Final = "envoy.filters.http.jwt_authn"
TOKEN_PAYLOAD: Final = "payload"
"""The metadata key under which the JWT filter stores the token's payload."""
WITH_CERTIFICATE: Final = Principal(
    header=HeaderMatcher(name="x-forwarded-client-cert", present_match=True)
)
"""Matches any caller that presented a certificate. Envoy sets this header and strips
client-supplied values."""
_ANY: Final = StringMatch(Match.PRESENT)


# ---- combinators --------------------------------------------------------------------------------


def every(found: Sequence[Principal]) -> Principal:
    """Returns the conjunction of principals. An empty list matches every caller."""
    if not found:
        return Principal(any=True)
    return found[0] if len(found) == 1 else Principal(and_ids=Principal.Set(ids=found))


def one_of(found: Sequence[Principal]) -> Principal:
    """Returns the disjunction of principals."""
    return found[0] if len(found) == 1 else Principal(or_ids=Principal.Set(ids=found))


def none_of(found: Sequence[Principal]) -> Principal:
    """Returns a principal that matches if none of these does."""
    return Principal(not_id=one_of(found))


# ---- sources ------------------------------------------------------------------------------------


def peer(found: StringMatch) -> Principal:
    """Matches the identity in the caller's certificate."""
    if found.how is Match.SUFFIX:
        return _authenticated(text_match(found))
    if found.how is Match.PRESENT:
        found = StringMatch(Match.PREFIX)
    return _authenticated(text_match(found, before=_SPIFFE))


def namespace(found: StringMatch) -> Principal:
    """Matches the caller's namespace."""
    return _pattern(f"[^/]+/ns/{_part(found)}/sa/.+")


def account(found: ServiceName) -> Principal:
    """Matches the calling service."""
    return account_like(StringMatch(Match.EXACT, found.service), found.namespace)


def account_like(found: StringMatch, own: str) -> Principal:
    """Matches the calling service against `order` or `shop/order`, which may contain a wildcard."""
    if found.how is Match.PRESENT:
        return namespace(found)
    space, slash, name = found.text.rpartition("/")
    if slash and found.how is Match.SUFFIX:  # the wildcard belongs to the namespace
        return _pattern(f"[^/]+/ns/{_part(StringMatch(found.how, space))}/sa/{re.escape(name)}")
    space = re.escape(space if slash else own)
    return _pattern(f"[^/]+/ns/{space}/sa/{_part(StringMatch(found.how, name))}")


def trust_domain(found: StringMatch) -> Principal:
    """Matches the caller's trust domain."""
    return _pattern(f"{_part(found)}/.+")


def network(block: str) -> CidrRange:
    """Converts `10.0.0.0/8` or a single address to a `CidrRange`."""
    found = ip_network(block, strict=False)
    return CidrRange(address_prefix=str(found.network_address), prefix_len=number(found.prefixlen))


def _part(found: StringMatch) -> str:
    """Returns a regular expression for one segment of an identity."""
    return "[^/]+" if found.how is Match.PRESENT else found.regex.replace(".*", "[^/]*")


def _pattern(rest: str) -> Principal:
    return _authenticated(StringMatcher(safe_regex=RegexMatcher(regex=_SPIFFE + rest)))


def _authenticated(name: StringMatcher) -> Principal:
    return Principal(authenticated=Principal.Authenticated(principal_name=name))


# ---- tokens -------------------------------------------------------------------------------------


def request_principal(found: StringMatch) -> Principal:
    """Matches the verified token's `issuer/subject`. Both may contain slashes, so every slash is
    tried as the separator.

    An exact value without a slash never matches.
    """
    how, text = found
    if how is Match.PRESENT:
        return _token(found, found)
    # The wildcard may also cover the separator.
    alternatives = [_token(found, _ANY)] if how is Match.PREFIX else []
    alternatives += [_token(_ANY, found)] if how is Match.SUFFIX else []
    inside = text.find("://") + 3 if "://" in text else 0
    for at in (at for at, letter in enumerate(text) if letter == "/" and at >= inside):
        issuer = _side(Match.SUFFIX if how is Match.SUFFIX else Match.EXACT, text[:at])
        subject = _side(Match.PREFIX if how is Match.PREFIX else Match.EXACT, text[at + 1 :])
        alternatives.append(_token(issuer, subject))
    return one_of(alternatives) if alternatives else none_of([Principal(any=True)])


def _side(how: Match, text: str) -> StringMatch:
    return StringMatch(how, text) if text or how is Match.EXACT else _ANY


def _token(issuer: StringMatch, subject: StringMatch) -> Principal:
    return every([claim(("iss",), issuer), claim(("sub",), subject)])


def claim(path: Sequence[str], found: StringMatch) -> Principal:
    """Matches a claim of the verified token, which may be a string or a list of strings."""
    text = ValueMatcher(string_match=text_match(found))
    among = ValueMatcher(list_match=ListMatcher(one_of=text))
    matcher = MetadataMatcher(
        filter=TOKEN_FILTER,
        path=[MetadataMatcher.PathSegment(key=key) for key in (TOKEN_PAYLOAD, *path)],
        value=ValueMatcher(or_match=OrMatcher(value_matchers=[text, among])),
    )
    return Principal(sourced_metadata=SourcedMetadata(metadata_matcher=matcher))
