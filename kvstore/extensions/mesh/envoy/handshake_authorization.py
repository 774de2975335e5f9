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
from functools import partial
from typing import Final, TypeAlias

from envoy.config.rbac.v3.rbac_pb2 import RBAC, Permission, Policy, Principal
from envoy.extensions.string_matcher.lua.v3.lua_pb2 import Lua
from envoy.type.matcher.v3.string_pb2 import StringMatcher
from xds.core.v3.extension_pb2 import TypedExtensionConfig

from kvstore.extensions.mesh.envoy.access import RbacRules
from kvstore.extensions.mesh.envoy.messages import packed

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
    return StringMatcher(
        custom=TypedExtensionConfig(
            name="envoy.string_matcher.lua",
            typed_config=packed(Lua(source_code={"inline_string": source})),
        )
    )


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
    return _every(
        [
            _any([_permission(each, is_sure) for each in policy.permissions]),
            _any([_principal(each, identity, is_sure) for each in policy.principals]),
        ]
    )


def _permission(found: Permission, is_sure: bool) -> Condition:
    match found.WhichOneof("rule"):
        case "any":
            return True
        case "and_rules":
            return _every([_permission(each, is_sure) for each in found.and_rules.rules])
        case "or_rules":
            return _any([_permission(each, is_sure) for each in found.or_rules.rules])
        case "not_rule":
            return _not(_permission(found.not_rule, not is_sure))
        case _:
            return not is_sure


def _principal(found: Principal, identity: Identity, is_sure: bool) -> Condition:
    among = partial(_principal, identity=identity, is_sure=is_sure)
    match found.WhichOneof("identifier"):
        case "any":
            return True
        case "and_ids":
            return _every([among(each) for each in found.and_ids.ids])
        case "or_ids":
            return _any([among(each) for each in found.or_ids.ids])
        case "not_id":
            return _not(_principal(found.not_id, identity, not is_sure))
        case "authenticated":
            return identity(found.authenticated.principal_name)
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
