"""Applies authorization policies per request, including on connections that are already open.

Envoy fixes a connection's filters when it is accepted, but uses the current route configuration for
each request. The filters here are therefore constant, and the rules are in the route configuration.
A change takes effect on the next request, without reconnecting.

Envoy decides once per request, by the first route, which filters are enabled. Settings of a route
configuration apply only if the request has a route, so every virtual host must end with a catch-all
route.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, TypeAlias

from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_components_pb2 import FilterConfig, Route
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
from envoy.type.matcher.v3.http_inputs_pb2 import HttpRequestHeaderMatchInput
from xds.type.matcher.v3.matcher_pb2 import Matcher
from xds.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.access import DRY_RUN_PREFIX, RbacRules
from kvstore.extensions.mesh.envoy.authorizers import ExternalCheck, http_authz_filters
from kvstore.extensions.mesh.envoy.matching import text_match
from kvstore.extensions.mesh.envoy.messages import Message, extension, packed, struct
from kvstore.extensions.mesh.envoy.principals import TOKEN_FILTER
from kvstore.extensions.mesh.resources.access import Action
from kvstore.extensions.mesh.resources.common_types import StringMatch

Predicate: TypeAlias = Matcher.MatcherList.Predicate  # noqa: UP040  # it is also called
_ORDER: Final = (Action.AUDIT, Action.DENY, Action.ALLOW)
_NAMES: Final = {action: f"access.{action.lower()}" for action in _ORDER}
"""The filter names, by which a route configuration assigns rules to filters."""
_TOKENS: Final = "tokens"
_AUTHORIZERS: Final = "authorizers"
_SLOTS_MIN: Final = 4
"""Every listener has filters for this many providers, so that policies can add providers without
changing the listener."""


def authorizer_filters(providers: int) -> list[http.HttpFilter]:
    """Builds one filter for each provider of a route configuration, and spare ones.

    Providers cannot share a filter: when a filter inside a composite chain waits for a response,
    Envoy resumes after the whole chain and skips the rest of it.
    """
    return [authorizer_filter(slot) for slot in range(max(providers, _SLOTS_MIN))]


def authorizer_filter(slot: int = 0) -> http.HttpFilter:
    """Builds the filter that calls one provider. It is disabled unless the route configuration
    fills its slot."""
    return composite_filter(_slot_name(slot), disabled=True)


def _slot_name(slot: int) -> str:
    return f"{_AUTHORIZERS}.{slot}" if slot else _AUTHORIZERS


def add_external_checks(table: RouteConfiguration, checks: Iterable[ExternalCheck]) -> None:
    """Adds external authorization checks to a route configuration."""
    for slot, check in enumerate(checks):
        chain = FilterChainConfiguration(typed_config=http_authz_filters([check]))
        set_action(table, _slot_name(slot), ExecuteFilterAction(filter_chain=chain))


def token_filter(*, disabled: bool = False) -> http.HttpFilter:
    """Builds the filter that verifies tokens with the route configuration's settings, if any."""
    return composite_filter(_TOKENS, disabled=disabled)


def add_tokens(table: RouteConfiguration, found: JwtAuthentication) -> None:
    """Adds JWT verification to a route configuration."""
    set_action(table, _TOKENS, ExecuteFilterAction(typed_config=extension(TOKEN_FILTER, found)))


def disable_tokens(table: RouteConfiguration) -> None:
    """Turns token verification off, which a listener from version 1.1.0 does by default."""
    table.typed_per_filter_config[_TOKENS].CopyFrom(packed(FilterConfig(disabled=True)))


def composite_filter(name: str, *, disabled: bool = False) -> http.HttpFilter:
    """Builds a composite filter whose action is set by the route configuration."""
    matcher = _always("skip", SkipFilter())
    return matched_filter(name, matcher, extension(name, Composite()), disabled=disabled)


def matched_filter(
    name: str, matcher: Matcher, wrapped: Message, *, disabled: bool = False
) -> http.HttpFilter:
    """Wraps an `extension` in a filter whose matcher selects what it does."""
    config = ExtensionWithMatcher(xds_matcher=matcher, extension_config=wrapped)
    return http.HttpFilter(name=name, typed_config=packed(config), disabled=disabled)


def set_action(scope: RouteConfiguration | Route, name: str, action: Message) -> None:
    """Sets the action of a composite filter for a route configuration or one of its routes."""
    set_matcher(scope, name, _always("check", action))


def set_matcher(scope: RouteConfiguration | Route, name: str, matcher: Matcher) -> None:
    """Replaces the matcher of a `matched_filter` for a route configuration or one of its routes."""
    config = ExtensionWithMatcherPerRoute(xds_matcher=matcher)
    scope.typed_per_filter_config[name].CopyFrom(packed(config))


def _always(name: str, action: Message) -> Matcher:
    """Builds a matcher that always selects one action."""
    return Matcher(on_no_match=Matcher.OnMatch(action=extension(name, action)))


def skip_unless(needed: Predicate) -> Matcher:
    """Builds a matcher that skips a filter unless a predicate holds."""
    others = Matcher.MatcherList.FieldMatcher(
        predicate=Predicate(not_matcher=needed),
        on_match=Matcher.OnMatch(action=extension("skip", SkipFilter())),
    )
    return Matcher(matcher_list=Matcher.MatcherList(matchers=[others]))


def header_predicate(
    name: str, value: StringMatch, ignore_case: bool = False, label: str = ""
) -> Predicate:
    """Builds a predicate on a request header. `label` names its input."""
    # Envoy's and xDS's string matchers have the same encoding, but the latter needs an engine.
    text = StringMatcher.FromString(text_match(value, ignore_case=ignore_case).SerializeToString())
    if text.HasField("safe_regex"):
        text.safe_regex.google_re2.SetInParent()
    header = extension(label or name, HttpRequestHeaderMatchInput(header_name=name))
    return Predicate(single_predicate={"input": header, "value_match": text})


def rule_filters() -> list[http.HttpFilter]:
    """Builds the RBAC filters. They allow all requests unless the route configuration has rules."""
    return [http.HttpFilter(name=_NAMES[action], typed_config=packed(RBAC())) for action in _ORDER]


def add_rules(table: RouteConfiguration, rules: Iterable[RbacRules]) -> None:
    """Adds RBAC rules to a route configuration."""
    for each in rules:
        rbac = RBAC(
            rules=each.enforced,
            shadow_rules=each.dry_run,
            shadow_rules_stat_prefix=DRY_RUN_PREFIX if each.dry_run else "",
        )
        table.typed_per_filter_config[_NAMES[each.action]].CopyFrom(packed(RBACPerRoute(rbac=rbac)))


def mark(listener: Listener, rules: Iterable[RbacRules]) -> None:
    """Stamps a listener's filter chains with a hash of the rules, so that Envoy drains all
    connections within ten minutes of a change. This is for older agents that do not close denied
    connections."""
    found = RouteConfiguration()
    add_rules(found, rules)
    digest = blake2b(found.SerializeToString(deterministic=True), digest_size=8)
    metadata = struct({"rules": digest.hexdigest()})
    for chain in (*listener.filter_chains, listener.default_filter_chain):
        if chain.filters:
            chain.metadata.filter_metadata["kvstore"].CopyFrom(metadata)
