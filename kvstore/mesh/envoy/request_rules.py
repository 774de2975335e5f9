"""Applies access rules to each request, also on connections that were open before.

Envoy takes the filters of a connection from the listener as it was when the connection began. But
it takes the route table anew for each request. So the filters here are always the same and contain
no rules: these are in the route table. When they change, the next request meets them, and nobody
has to connect again.

Envoy decides once per request, by the first route, which filters are enabled. Settings of a route
table apply only if the request has a route, so every virtual host must end with a catch-all route.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from envoy.config.core.v3.extension_pb2 import TypedExtensionConfig
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_components_pb2 import FilterConfig
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.common.matching.v3.extension_matcher_pb2 import (
    ExtensionWithMatcher,
    ExtensionWithMatcherPerRoute,
)
from envoy.extensions.filters.common.matcher.action.v3.skip_action_pb2 import SkipFilter
from envoy.extensions.filters.http.composite.v3.composite_pb2 import (
    Composite,
    ExecuteFilterAction,
    FilterChainConfiguration,
)
from envoy.extensions.filters.http.jwt_authn.v3.config_pb2 import JwtAuthentication
from envoy.extensions.filters.http.rbac.v3.rbac_pb2 import RBAC, RBACPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from xds.core.v3.extension_pb2 import TypedExtensionConfig as Extension
from xds.type.matcher.v3.matcher_pb2 import Matcher

from kvstore.mesh.access import Action
from kvstore.mesh.envoy.access import TRIAL, Rules
from kvstore.mesh.envoy.authorizers import Question, about_requests
from kvstore.mesh.envoy.messages import Message, packed, struct
from kvstore.mesh.envoy.principals import TOKEN_FILTER

__all__ = (
    "add_questions",
    "add_rules",
    "add_tokens",
    "authorizer_filter",
    "authorizer_filters",
    "disable_tokens",
    "mark",
    "rule_filters",
    "token_filter",
)

_ORDER: Final = (Action.AUDIT, Action.DENY, Action.ALLOW)
_NAMES: Final = {action: f"access.{action.lower()}" for action in _ORDER}
"""The names of the filters. A route table says by these names which rules are for which filter."""
_TOKENS: Final = "tokens"
_AUTHORIZERS: Final = "authorizers"
_SLOTS_MIN: Final = 4
"""Every listener has filters for this many providers, so that policies can add providers without
changing the listener."""


def authorizer_filters(providers: int) -> list[http.HttpFilter]:
    """Makes one filter for each provider of a route table, and spare ones.

    Providers cannot share a filter: when a filter inside a composite chain waits for a response,
    Envoy resumes after the whole chain and skips the rest of it.
    """
    return [authorizer_filter(slot) for slot in range(max(providers, _SLOTS_MIN))]


def authorizer_filter(slot: int = 0) -> http.HttpFilter:
    """Makes the filter that calls one provider. It is disabled unless the route table fills its
    slot."""
    found = _as_told(_slot_name(slot))
    found.disabled = True
    return found


def _slot_name(slot: int) -> str:
    return f"{_AUTHORIZERS}.{slot}" if slot else _AUTHORIZERS


def add_questions(table: RouteConfiguration, questions: Iterable[Question]) -> None:
    """Has authorizers asked about requests that follow a route table."""
    for slot, question in enumerate(questions):
        chain = FilterChainConfiguration(typed_config=about_requests([question]))
        _tell(table, _slot_name(slot), ExecuteFilterAction(filter_chain=chain))


def token_filter(default: JwtAuthentication | None = None) -> http.HttpFilter:
    """Makes the filter that verifies tokens with the route table's settings. If the table has none,
    the filter uses `default`, or does nothing."""
    return _as_told(_TOKENS, _verifying(default) if default else None)


def add_tokens(table: RouteConfiguration, found: JwtAuthentication) -> None:
    """Has tokens checked in all requests that follow a route table."""
    _tell(table, _TOKENS, _verifying(found))


def disable_tokens(table: RouteConfiguration) -> None:
    """Turns token verification off, whatever default the connection's listener has."""
    table.typed_per_filter_config[_TOKENS].CopyFrom(packed(FilterConfig(disabled=True)))


def _verifying(found: JwtAuthentication) -> ExecuteFilterAction:
    checking = TypedExtensionConfig(name=TOKEN_FILTER, typed_config=packed(found))
    return ExecuteFilterAction(typed_config=checking)


def _as_told(name: str, default: ExecuteFilterAction | None = None) -> http.HttpFilter:
    """Makes a filter that does what a route table says under its name."""
    config = ExtensionWithMatcher(
        xds_matcher=_always("check", default) if default else _always("skip", SkipFilter()),
        extension_config=TypedExtensionConfig(name=name, typed_config=packed(Composite())),
    )
    return http.HttpFilter(name=name, typed_config=packed(config))


def _tell(table: RouteConfiguration, name: str, action: ExecuteFilterAction) -> None:
    config = ExtensionWithMatcherPerRoute(xds_matcher=_always("check", action))
    table.typed_per_filter_config[name].CopyFrom(packed(config))


def _always(name: str, action: Message) -> Matcher:
    """Makes a choice that does not depend on the request."""
    chosen = Extension(name=name, typed_config=packed(action))
    return Matcher(on_no_match=Matcher.OnMatch(action=chosen))


def rule_filters() -> list[http.HttpFilter]:
    """Makes the filters that apply the rules of a route table. Without any, they let all requests
    pass."""
    return [http.HttpFilter(name=_NAMES[action], typed_config=packed(RBAC())) for action in _ORDER]


def add_rules(table: RouteConfiguration, rules: Iterable[Rules]) -> None:
    """Adds the access rules for all requests that follow a route table."""
    for each in rules:
        told = RBAC(
            rules=each.in_force,
            shadow_rules=each.on_trial,
            shadow_rules_stat_prefix=TRIAL if each.on_trial else "",
        )
        table.typed_per_filter_config[_NAMES[each.action]].CopyFrom(packed(RBACPerRoute(rbac=told)))


def mark(listener: Listener, rules: Iterable[Rules]) -> None:
    """Has all connections at a listener end within ten minutes after a change of these rules,
    because Envoy replaces filter chains that differ. This is for Envoys whose agent ends nothing by
    itself, since it is older."""
    found = RouteConfiguration()
    add_rules(found, rules)
    digest = blake2b(found.SerializeToString(deterministic=True), digest_size=8)
    told = struct({"rules": digest.hexdigest()})
    for chain in (*listener.filter_chains, listener.default_filter_chain):
        if chain.filters:
            chain.metadata.filter_metadata["kvstore"].CopyFrom(told)
