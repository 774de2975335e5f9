"""Decides as much of a connection's authorization as is possible before the client sends data.

Envoy applies RBAC rules when a client first sends data. By then the application may have sent a
greeting or a whole stream. So the filter chain is selected by the client's address, and a caller
whose identity is denied from that address fails the handshake. If that leaves the decision open,
the application is not contacted until the client has sent data.

Envoy evaluates a Lua function on the certificate's name. A condition here is a Lua expression, or a
boolean if the result is known at translation time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final, NamedTuple

from envoy.config.core.v3.address_pb2 import CidrRange
from envoy.config.rbac.v3.rbac_pb2 import RBAC, Permission, Policy, Principal
from envoy.extensions.string_matcher.lua.v3.lua_pb2 import Lua
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.access import RbacRules
from kvstore.extensions.mesh.envoy.messages import extension

type Condition = bool | str
type Identity = Callable[[StringMatcher], Condition]
"""Builds the condition for a matcher on the caller's identity."""

type Network = IPv4Network | IPv6Network

_ADDRESS_FIELDS: Final = ("remote_ip", "direct_remote_ip")
_EVERYWHERE: Final = tuple(
    half for each in ("0.0.0.0/0", "::/0") for half in ip_network(each).subnets()
)
"""All addresses. Envoy rejects `/0` alongside a filter chain that names no addresses."""
_LUA_ESCAPES: Final = re.compile(r"\\(.)|(%)", re.DOTALL)
"""Matches the parts of `principals` patterns that need Lua escaping."""


class _Known(NamedTuple):
    """What is known about a caller when it connects."""

    identity: Identity
    network: Network | None = None
    """The smallest of the rules' networks that contains its address."""
    address_fields: Sequence[str] = ()
    """The principals that test that address."""


class Admission(NamedTuple):
    """The decision about a connection, as a condition on the caller's identity."""

    possible: Condition
    """False only for callers that are certainly denied."""
    certain: Condition
    """True only for callers that are certainly allowed."""


def admissions(
    rules: Sequence[RbacRules], *, has_certificate: bool, is_direct: bool = True
) -> tuple[Admission, dict[Admission, list[Network]]]:
    """Returns the admission from an unknown address, and the networks for which it is different.
    The longest prefix applies. Without `is_direct`, the peer is a proxy that names the client."""
    identity = _lua_match if has_certificate else _no_identity
    fields = _ADDRESS_FIELDS if is_direct else _ADDRESS_FIELDS[:1]
    default = _admission(rules, _Known(identity))
    policies = (it for each in rules if each.enforced for it in each.enforced.policies.values())
    lists = [it for each in policies for it in _address_lists(each.principals, fields)]
    named = {each for listed in lists for each in listed if each.prefixlen}
    by_lists: dict[tuple[bool, ...], Admission] = {}
    found: dict[Admission, list[Network]] = {}
    for network in sorted({*named, *_EVERYWHERE}, key=str) if lists else ():
        around = {network.supernet(bits) for bits in range(network.prefixlen + 1)}
        key = tuple(not around.isdisjoint(each) for each in lists)
        if key not in by_lists:
            by_lists[key] = _admission(rules, _Known(identity, network, fields))
        found.setdefault(by_lists[key], []).append(network)
    return default, {} if found.keys() == {default} else found


def identity_matcher(allowed: Condition, *domains: str) -> StringMatcher:
    """Returns a matcher for the identities in these trust domains that meet a condition."""
    trusted = [StringMatcher(prefix=f"spiffe://{each}/") for each in domains]
    if allowed is True and len(trusted) == 1:
        return trusted[0]
    condition = _every([_any(map(_lua_match, trusted)), allowed])
    source = f"function envoy_match(name) return {str(condition).lower()} end"
    script = Lua(source_code={"inline_string": source})
    return StringMatcher(custom=extension("envoy.string_matcher.lua", script))


def allowed_identities(rules: Iterable[RbacRules], *domains: str) -> StringMatcher:
    """Returns a matcher for the identities in these trust domains that the rules may allow."""
    return identity_matcher(_allows(rules, _Known(_lua_match)), *domains)


def allows_unauthenticated(rules: Iterable[RbacRules]) -> bool:
    """Returns whether the rules may allow a caller without an identity."""
    return _allows(rules, _Known(_no_identity)) is True


def denies_all(rules: Iterable[RbacRules]) -> bool:
    """Whether the rules deny every caller, whatever its identity and address."""
    return _allows(rules, _Known(_lua_match)) is False


def may_match(rules: RBAC) -> bool:
    """Whether a rule can match any connection. One that names only other ports cannot."""
    known = _Known(_lua_match)
    return any(_policy(it, known, is_sure=False) is not False for it in rules.policies.values())


def _admission(rules: Sequence[RbacRules], known: _Known) -> Admission:
    return Admission(_allows(rules, known), _allows(rules, known, is_sure=True))


def _address_lists(callers: Iterable[Principal], fields: Sequence[str]) -> Iterator[set[Network]]:
    """Yields the networks that alternative principals name, as one set for each disjunction."""
    listed = set()
    for each in callers:
        ((field, value),) = each.ListFields()
        if field.name in fields:
            listed.add(_network(value))
        elif field.name == "or_ids":
            yield from _address_lists(value.ids, fields)
        elif field.name in ("and_ids", "not_id"):
            for part in value.ids if field.name == "and_ids" else (value,):
                yield from _address_lists((part,), fields)
    if listed:
        yield listed


def _network(block: CidrRange) -> Network:
    return ip_network((block.address_prefix, block.prefix_len.value))


# ---- rule evaluation -----------------------------------------------------------------------------
# With `is_sure`, a result is true only if it holds whatever the unknown attributes are. Otherwise
# it is true if it can hold.


def _allows(rules: Iterable[RbacRules], known: _Known, *, is_sure: bool = False) -> Condition:
    found: list[Condition] = []
    for each in rules:
        if each.enforced is None or each.enforced.action == RBAC.LOG:
            continue
        is_denied = each.enforced.action == RBAC.DENY
        # The order of a protobuf map differs between processes.
        policies = [policy for _, policy in sorted(each.enforced.policies.items())]
        is_match = _any([_policy(it, known, is_sure=is_sure != is_denied) for it in policies])
        found.append(_not(is_match) if is_denied else is_match)
    return _every(found)


def _policy(policy: Policy, known: _Known, *, is_sure: bool) -> Condition:
    parts = (policy.permissions, policy.principals)
    return _every(_any(_condition(it, known, is_sure) for it in each) for each in parts)


def _condition(found: Permission | Principal, known: _Known, is_sure: bool) -> Condition:
    ((field, value),) = found.ListFields()
    match field.name:
        case "any":
            return True
        case "and_rules" | "and_ids" | "or_rules" | "or_ids":
            parts = value.ids if isinstance(found, Principal) else value.rules
            join = _every if field.name.startswith("and") else _any
            return join(_condition(each, known, is_sure) for each in parts)
        case "not_rule" | "not_id":
            return _not(_condition(value, known, not is_sure))
        case "authenticated":
            return known.identity(value.principal_name)
        case name if known.network and name in known.address_fields:
            block = _network(value)
            is_wider = block.prefixlen <= known.network.prefixlen
            return is_wider and known.network.network_address in block
        case _:
            return not is_sure


# ---- conditions ---------------------------------------------------------------------------------


def _every(found: Iterable[Condition]) -> Condition:
    return _joined(found, " and ", neutral=True)


def _any(found: Iterable[Condition]) -> Condition:
    return _joined(found, " or ", neutral=False)


def _joined(found: Iterable[Condition], word: str, *, neutral: bool) -> Condition:
    left = [each for each in dict.fromkeys(found) if each is not neutral]
    if not left or (not neutral) in left:
        return not neutral if left else neutral
    return left[0] if len(left) == 1 else f"({word.join(map(str, left))})"


def _not(found: Condition) -> Condition:
    return not found if isinstance(found, bool) else f"(not {found})"


def _no_identity(_name: StringMatcher) -> Condition:
    return False


def _lua_match(name: StringMatcher) -> Condition:
    match name.WhichOneof("match_pattern"):
        case "exact":
            return f"(name == {_lua_string(name.exact)})"
        case "prefix":
            return f"(name:sub(1, {len(name.prefix.encode())}) == {_lua_string(name.prefix)})"
        case "suffix":
            length = len(name.suffix.encode())
            return f"(name:sub(-{length}) == {_lua_string(name.suffix)})" if length else True
        case _:
            pattern = _LUA_ESCAPES.sub(
                lambda match: f"%{match[1] or match[2]}", name.safe_regex.regex
            )
            return f"(name:find({_lua_string(f'^{pattern}$')}) ~= nil)"


def _lua_string(text: str) -> str:
    """Returns a Lua string literal."""
    letters = (
        chr(byte) if chr(byte).isalnum() and byte < 128 else f"\\{byte:03}"
        for byte in text.encode()
    )
    return f'"{"".join(letters)}"'
