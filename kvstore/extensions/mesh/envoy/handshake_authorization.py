"""Enforces identity-only authorization rules during the TLS handshake.

Envoy applies RBAC rules when a client first sends data. By then the application may have sent a
greeting, because some protocols, such as MySQL and SMTP, are server-first. A caller that is
certainly denied therefore fails the handshake, and plaintext connections are closed immediately if
no unauthenticated caller is allowed. Rules that depend on other attributes, such as the source
address, are applied later.

Envoy evaluates a Lua function on the certificate's name. A condition here is a Lua expression, or a
boolean if the result is known at translation time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from envoy.config.rbac.v3.rbac_pb2 import RBAC, Permission, Policy, Principal
from envoy.extensions.string_matcher.lua.v3.lua_pb2 import Lua
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.access import RbacRules
from kvstore.extensions.mesh.envoy.messages import extension

Condition: TypeAlias = bool | str
Identity: TypeAlias = Callable[[StringMatcher], Condition]
"""Builds the condition for a matcher on the caller's identity."""

_LUA_ESCAPES: Final = re.compile(r"\\(.)|(%)", re.DOTALL)
"""Matches the parts of `principals` patterns that need Lua escaping."""


def allowed_identities(rules: Iterable[RbacRules], *domains: str) -> StringMatcher:
    """Returns a matcher for the identities in these trust domains that the rules may allow."""
    trusted = [StringMatcher(prefix=f"spiffe://{each}/") for each in domains]
    found = _may_call(rules, _lua_match)
    if found is True and len(trusted) == 1:
        return trusted[0]
    condition = _every([_any(map(_lua_match, trusted)), found])
    source = f"function envoy_match(name) return {str(condition).lower()} end"
    script = Lua(source_code={"inline_string": source})
    return StringMatcher(custom=extension("envoy.string_matcher.lua", script))


def allows_unauthenticated(rules: Iterable[RbacRules]) -> bool:
    """Returns whether the rules may allow a caller without an identity."""
    return _may_call(rules, lambda _: False) is True


def denies_all(rules: Iterable[RbacRules]) -> bool:
    """Whether the rules deny every caller, whatever its identity and address."""
    return _may_call(rules, _lua_match) is False


def may_match(rules: RBAC) -> bool:
    """Whether a rule can match any connection. One that names only other ports cannot."""
    return any(
        _policy(each, _lua_match, is_sure=False) is not False for each in rules.policies.values()
    )


def _may_call(rules: Iterable[RbacRules], identity: Identity) -> Condition:
    """Returns False only for callers that are certainly denied."""
    found: list[Condition] = []
    for each in rules:
        if each.enforced is None or each.enforced.action == RBAC.LOG:
            continue
        is_denied = each.enforced.action == RBAC.DENY
        # The order of a protobuf map differs between processes.
        policies = [policy for _, policy in sorted(each.enforced.policies.items())]
        is_match = _any([_policy(policy, identity, is_sure=is_denied) for policy in policies])
        found.append(_not(is_match) if is_denied else is_match)
    return _every(found)


# ---- rule evaluation -----------------------------------------------------------------------------
# Conditions on attributes other than the identity are false if `is_sure` is set, otherwise true.


def _policy(policy: Policy, identity: Identity, *, is_sure: bool) -> Condition:
    parts = (policy.permissions, policy.principals)
    return _every(_any(_condition(it, identity, is_sure) for it in each) for each in parts)


def _condition(found: Permission | Principal, identity: Identity, is_sure: bool) -> Condition:
    ((field, value),) = found.ListFields()
    match field.name:
        case "any":
            return True
        case "and_rules" | "and_ids" | "or_rules" | "or_ids":
            parts = value.ids if isinstance(found, Principal) else value.rules
            join = _every if field.name.startswith("and") else _any
            return join(_condition(each, identity, is_sure) for each in parts)
        case "not_rule" | "not_id":
            return _not(_condition(value, identity, not is_sure))
        case "authenticated":
            return identity(value.principal_name)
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
