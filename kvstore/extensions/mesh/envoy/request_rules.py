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
from typing import Final

from envoy.config.core.v3.extension_pb2 import TypedExtensionConfig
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
from xds.core.v3.extension_pb2 import TypedExtensionConfig as Extension
from xds.type.matcher.v3.matcher_pb2 import Matcher

from kvstore.extensions.mesh.access import Action
from kvstore.extensions.mesh.envoy.access import DRY_RUN_PREFIX, RbacRules
from kvstore.extensions.mesh.envoy.authorizers import ExternalCheck, http_authz_filters
from kvstore.extensions.mesh.envoy.messages import Message, packed, struct
from kvstore.extensions.mesh.envoy.principals import TOKEN_FILTER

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
    found = composite_filter(_slot_name(slot))
    found.disabled = True
    return found


def _slot_name(slot: int) -> str:
    return f"{_AUTHORIZERS}.{slot}" if slot else _AUTHORIZERS


def add_external_checks(table: RouteConfiguration, checks: Iterable[ExternalCheck]) -> None:
    """Adds external authorization checks to a route configuration."""
    for slot, check in enumerate(checks):
        chain = FilterChainConfiguration(typed_config=http_authz_filters([check]))
        set_action(table, _slot_name(slot), ExecuteFilterAction(filter_chain=chain))


def token_filter(default: JwtAuthentication | None = None) -> http.HttpFilter:
    """Builds the filter that verifies tokens with the route configuration's settings. If there are
    none, the filter uses `default`, or does nothing."""
    return composite_filter(_TOKENS, _verifying(default) if default else None)


def add_tokens(table: RouteConfiguration, found: JwtAuthentication) -> None:
    """Adds JWT verification to a route configuration."""
    set_action(table, _TOKENS, _verifying(found))


def disable_tokens(table: RouteConfiguration) -> None:
    """Turns token verification off, whatever default the connection's listener has."""
    table.typed_per_filter_config[_TOKENS].CopyFrom(packed(FilterConfig(disabled=True)))


def _verifying(found: JwtAuthentication) -> ExecuteFilterAction:
    checking = TypedExtensionConfig(name=TOKEN_FILTER, typed_config=packed(found))
    return ExecuteFilterAction(typed_config=checking)


def composite_filter(name: str, default: ExecuteFilterAction | None = None) -> http.HttpFilter:
    """Builds a composite filter whose action is set by the route configuration."""
    config = ExtensionWithMatcher(
        xds_matcher=_always("check", default) if default else _always("skip", SkipFilter()),
        extension_config=TypedExtensionConfig(name=name, typed_config=packed(Composite())),
    )
    return http.HttpFilter(name=name, typed_config=packed(config))


def set_action(scope: RouteConfiguration | Route, name: str, action: Message) -> None:
    """Sets the action of a composite filter for a route configuration or one of its routes."""
    config = ExtensionWithMatcherPerRoute(xds_matcher=_always("check", action))
    scope.typed_per_filter_config[name].CopyFrom(packed(config))


def _always(name: str, action: Message) -> Matcher:
    """Builds a matcher that always selects one action."""
    chosen = Extension(name=name, typed_config=packed(action))
    return Matcher(on_no_match=Matcher.OnMatch(action=chosen))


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
