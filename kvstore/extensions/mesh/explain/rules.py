"""Evaluates AuthorizationPolicy rules against the known attributes of a request.

The result is True, False or None. None means that it depends on an unknown attribute.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Any, Final

from kvstore.extensions.mesh.resources.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    Condition,
    Operation,
    Source,
)
from kvstore.extensions.mesh.resources.common_types import (
    Match,
    StringMatch,
    Truth,
    all_true,
    any_true,
    is_match,
)
from kvstore.extensions.mesh.resources.model import MeshResource

_HTTP_ONLY: Final = "request."
"""The prefix of the keys that only HTTP has."""


@dataclass(frozen=True, slots=True)
class Attributes:
    """A request or a TCP connection as a proxy sees it. None means unknown."""

    ports: frozenset[int]
    """All numbers by which policies may name the port."""
    is_http: bool = True
    principal: str | None = None
    """`cluster.local/ns/shop/sa/order`; empty without a client certificate."""
    source_ip: str | None = None
    remote_ip: str | None = None
    checks_peer: bool = False
    """Whether the caller may have forged `remote_ip`, so that `source_ip` counts as well."""
    destination_ip: str | None = None
    sni: str | None = None
    path: str | None = None
    """Normalized, and without the query."""
    headers: Mapping[str, str] | None = None
    """By lowercase name, including `:method` and `:authority`."""
    claims: Mapping[str, Any] | None = None
    """The claims of the validated token, or empty without one."""


def evaluate(
    policy: MeshResource[AuthorizationPolicy], rule: AuthorizationRule, seen: Attributes
) -> Truth:
    """Whether a rule of a policy matches.

    On a TCP port, an ALLOW rule with any HTTP field never matches. Other actions ignore the field.
    """

    stricter = all_true if policy.spec.action is Action.ALLOW else any_true

    def holds(conditions: Iterable[Condition]) -> Truth:
        return all_true(
            stricter(_holds(it, seen, policy.name.namespace) for it in _readings(each, seen))
            for each in conditions
        )

    needs_http = (each.key.startswith(_HTTP_ONLY) for each in _all_conditions(rule))
    if policy.spec.action is Action.ALLOW and not seen.is_http and any(needs_http):
        return False
    return all_true(
        (
            any_true(holds(each.conditions) for each in rule.sources or (Source(),)),
            any_true(holds(each.conditions) for each in rule.operations or (Operation(),)),
            holds(rule.conditions),
        )
    )


def missing_attributes(rule: AuthorizationRule, seen: Attributes) -> list[str]:
    """Returns the keys in a rule whose values are not known, such as `source.ip`."""
    unknown = (
        each.key
        for each in _all_conditions(rule)
        if any(_holds(it, seen, "") is None for it in _readings(each, seen))
    )
    return list(dict.fromkeys(unknown))


def _readings(condition: Condition, seen: Attributes) -> list[Condition]:
    if condition.key == "remote.ip" and seen.checks_peer:
        return [condition, condition._replace(key="source.ip")]
    return [condition]


def _all_conditions(rule: AuthorizationRule) -> list[Condition]:
    parts: tuple[Source | Operation | AuthorizationRule, ...] = (
        *rule.sources,
        *rule.operations,
        rule,
    )
    return [condition for each in parts for condition in each.conditions]


# ---- conditions ---------------------------------------------------------------------------------

type _Test = Callable[[StringMatch], bool]


def _holds(condition: Condition, seen: Attributes, policy_namespace: str) -> Truth:
    if condition.key.startswith(_HTTP_ONLY):
        if not seen.is_http:
            return True
        test = _request_test(condition, seen)
    else:
        test = _connection_test(condition.key, seen, policy_namespace)
    if test is None:
        return None
    is_listed = not condition.values or any(map(test, condition.values))
    return is_listed and not any(map(test, condition.not_values))


def _connection_test(key: str, seen: Attributes, policy_namespace: str) -> _Test | None:
    match key:
        case "destination.port":
            return lambda it: int(it.text) in seen.ports
        case "connection.sni":
            return None if seen.sni is None else _among(seen.sni)
        case "source.ip":
            return _contains(seen.source_ip)
        case "remote.ip":
            return _contains(seen.remote_ip)
        case "destination.ip":
            return _contains(seen.destination_ip)
    if seen.principal is None:
        return None
    domain, _, namespace, _, service = (seen.principal or "////").split("/")
    match key:
        case "source.serviceAccount":
            return lambda it: _is_account(it, namespace, service, policy_namespace)
        case "source.namespace":
            return _among(namespace)
        case "source.trustDomain":
            return _among(domain)
        case _:
            return _among(seen.principal)


def _request_test(condition: Condition, seen: Attributes) -> _Test | None:
    if condition.key.startswith("request.auth."):
        return None if seen.claims is None else _token_test(condition, seen.claims)
    if seen.headers is None or seen.path is None:
        return None
    headers = seen.headers
    match condition.key:
        case "request.path":
            return _among(seen.path)
        case "request.method":
            return _among(headers[":method"])
        case "request.host":
            host = headers[":authority"].lower()
            return lambda it: matches(
                it if it.how is Match.REGEX else it._replace(text=it.text.lower()), host
            )
        case _:
            name = condition.names[0]
            value = headers.get(":authority" if name == "host" else name)
            # For a header, `*` also matches an empty value.
            return lambda it: value is not None and is_match(it.regex, value)


def _token_test(condition: Condition, claims: Mapping[str, Any]) -> _Test:
    match condition.key:
        case "request.auth.principal":
            issuer, subject = claims.get("iss"), claims.get("sub")
            return _among(f"{issuer}/{subject}" if issuer and subject else "")
        case "request.auth.audiences":
            return _among(*claim_values(claims, ("aud",)))
        case "request.auth.presenter":
            return _among(*claim_values(claims, ("azp",)))
        case _:
            return _among(*claim_values(claims, condition.names))


def claim_values(claims: Mapping[str, Any], path: Sequence[str]) -> list[str]:
    """Returns the strings of a claim. Rules match no other type, not even a number."""
    value: Any = claims
    for name in path:
        value = value.get(name) if isinstance(value, Mapping) else None
    return [
        each for each in (value if isinstance(value, list) else [value]) if isinstance(each, str)
    ]


def _among(*values: str) -> _Test:
    return lambda it: any(matches(it, each) for each in values)


def _contains(address: str | None) -> _Test | None:
    if address is None:
        return None
    return lambda it: ip_address(address) in ip_network(it.text, strict=False)


def matches(pattern: StringMatch, value: str) -> bool:
    """Compares a value with a pattern. An empty value, such as the principal of a plaintext client,
    matches nothing."""
    if not value:
        return False
    match pattern.how:
        case Match.EXACT:
            return value == pattern.text
        case Match.PREFIX:
            return value.startswith(pattern.text)
    return is_match(pattern.regex, value)


def _is_account(pattern: StringMatch, namespace: str, service: str, policy_namespace: str) -> bool:
    """Whether `order` or `shop/order`, perhaps with a wildcard, names this service."""
    prefix, slash, name = pattern.text.rpartition("/")
    if pattern.how is Match.PRESENT:
        return bool(service)
    if slash and pattern.how is Match.SUFFIX:  # the wildcard belongs to the namespace
        return service == name and namespace.endswith(prefix)
    is_there = namespace == (prefix if slash else policy_namespace)
    return is_there and matches(StringMatch(pattern.how, name), service)
