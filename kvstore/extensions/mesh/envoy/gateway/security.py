"""Orders a gateway's security filters so that they apply regardless of a request's final route.

Envoy selects a route when a request arrives, and enables filters by that route alone. It selects
again after the path is normalized, after an API key is moved out of the URL, after a token is
verified, and after an authorizer with `clearRouteCache` responds. A filter that only the final
route enables would never run. Therefore:

- every virtual host ends with a catch-all route, and a request always has the table's settings;
- the table enables every filter that any of its routes needs, and routes only configure it;
- filters that read the route's settings come after those that can change the route.

Tokens, authorizers and authorization rules are all configured in the table. They change together,
also for connections that are already open.
"""

from __future__ import annotations

from typing import Final

from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.common.matcher.action.v3.skip_action_pb2 import SkipFilter
from envoy.extensions.filters.http.lua.v3.lua_pb2 import LuaPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.extensions.mesh.envoy.access import InboundPolicies, RbacRules
from kvstore.extensions.mesh.envoy.gateway.filters import BODY_FILTER, body_limit
from kvstore.extensions.mesh.envoy.gateway.key_in_url import URL_FILTER
from kvstore.extensions.mesh.envoy.gateway.keys import NO_KEY, key_check_filters
from kvstore.extensions.mesh.envoy.gateway.local_rate_limit import rate_limit_filter
from kvstore.extensions.mesh.envoy.gateway.paths import normalize_hosts
from kvstore.extensions.mesh.envoy.gateway.ports import GatewayPort
from kvstore.extensions.mesh.envoy.gateway.routes import ANY_REQUEST, no_route, no_route_for_head
from kvstore.extensions.mesh.envoy.messages import packed
from kvstore.extensions.mesh.envoy.names import KEY_FILTER
from kvstore.extensions.mesh.envoy.node_metadata import GatewaySettings, Inbound
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.request_rules import (
    add_external_checks,
    add_rules,
    add_tokens,
    authorizer_filters,
    disable_tokens,
    rule_filters,
    set_action,
    token_filter,
)
from kvstore.extensions.mesh.envoy.reserved_headers import reserve_headers
from kvstore.extensions.mesh.policy.path_normalization import PathNormalization
from kvstore.extensions.mesh.resources.gateway import ServerTlsMode

_NO_ROUTE: Final = (no_route_for_head(), no_route())


def security_filters(policies: InboundPolicies, settings: GatewaySettings) -> list[http.HttpFilter]:
    """Builds the listener's filters that can reject a request, in order."""
    checks = policies.external_checks(sees_requests=True)
    tokens, _ = policies.tokens()
    filters = [*authorizer_filters(len(checks)), token_filter(disabled=True)]
    # Rate limits come first, and so protect authorizers too, unless the route can still change.
    may_reroute = tokens or any(each.authorizer.clear_route_cache for each in checks)
    filters.insert(len(filters) if may_reroute else 0, rate_limit_filter())
    return [*filters, *key_check_filters(settings), *rule_filters(), body_limit()]


def secure_table(
    table: RouteConfiguration, context: TranslationContext, port: GatewayPort
) -> list[str]:
    """Configures those filters in a table that has all its routes. Returns the clusters that the
    filters call."""
    for host in table.virtual_hosts:
        if not host.routes or host.routes[-1].match != ANY_REQUEST:
            host.routes.extend(_NO_ROUTE)
    _enable_route_filters(table, context)
    policies = policies_of(context, port)
    if context.push.policies.settings.path_normalization is PathNormalization.DEFAULT:
        normalize_hosts(table, policies.path_scopes)
    add_rules(table, request_rules_of(context, port, table.name, policies))
    checks = policies.external_checks(sees_requests=True)
    add_external_checks(table, checks)
    reserve_headers(table, policies.reserved_headers())
    tokens, key_servers = policies.tokens()
    if tokens:
        for provider in tokens.providers.values():
            provider.clear_route_cache = True  # routes may match claims
        add_tokens(table, tokens)
    else:
        disable_tokens(table)
    return [*(each.cluster for each in checks), *key_servers]


def _enable_route_filters(table: RouteConfiguration, context: TranslationContext) -> None:
    """Enables the filters that only some routes need. Any setting in the table enables a filter for
    all requests; these settings make it do nothing unless the final route overrides them."""
    defaults = table.typed_per_filter_config
    if context.client.gateway and context.client.gateway.is_open:
        defaults[KEY_FILTER].CopyFrom(NO_KEY)
    routes = (route for host in table.virtual_hosts for route in host.routes)
    configured = {name for route in routes for name in route.typed_per_filter_config}
    if BODY_FILTER in configured:
        set_action(table, BODY_FILTER, SkipFilter())
    if URL_FILTER in configured:
        defaults[URL_FILTER].CopyFrom(packed(LuaPerRoute(disabled=True)))


# ---- policies of a port -------------------------------------------------------------------------

_MUTUAL: Final = frozenset((ServerTlsMode.MUTUAL, ServerTlsMode.ISTIO_MUTUAL))
"""The modes that require a client certificate."""


def policies_of(context: TranslationContext, port: GatewayPort) -> InboundPolicies:
    """Returns the authorization and JWT policies for a gateway port."""
    called = port.well_known or port.called
    return InboundPolicies(context, Inbound(called, port.at[0], port.at[0]))


def request_rules_of(
    context: TranslationContext,
    port: GatewayPort,
    table: str,
    inbound_policies: InboundPolicies | None = None,
) -> list[RbacRules]:
    """Returns the RBAC rules for one route configuration of a gateway port. Pass the port's
    `inbound_policies` to avoid recomputing them."""
    modes = [each.server.tls.mode for each in port.tables[table] if each.server.tls]
    return (inbound_policies or policies_of(context, port)).rules(
        sees_requests=True, is_strict=bool(modes) and _MUTUAL.issuperset(modes)
    )
