"""Orders a gateway's security filters so that they apply regardless of a request's final route.

Envoy selects a route when a request arrives, and enables filters by that route alone. It selects
again after a token is verified, after an authorizer with `clearRouteCache` responds, and after an
API key is moved out of the URL. A filter that only the final route enables would never run.
Therefore:

- every virtual host ends with a catch-all route, and a request always has the table's settings;
- the table enables every filter that any of its routes needs, and routes only configure it;
- filters that read the route's settings come after those that can change the route.

Tokens, authorizers and authorization rules are all configured in the table. They change together,
also for connections that are already open.
"""

from __future__ import annotations

from typing import Final

from envoy.config.route.v3.route_components_pb2 import RouteMatch
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.http.buffer.v3.buffer_pb2 import BufferPerRoute
from envoy.extensions.filters.http.jwt_authn.v3.config_pb2 import JwtAuthentication
from envoy.extensions.filters.http.lua.v3.lua_pb2 import LuaPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.mesh.envoy.access import Guards
from kvstore.mesh.envoy.askers import GatewaySettings
from kvstore.mesh.envoy.gateway.access import guards_of, request_rules_of
from kvstore.mesh.envoy.gateway.entrances import Entrance
from kvstore.mesh.envoy.gateway.filters import (
    BODY_FILTER,
    BODY_SIZE_FILTER,
    body_limit,
    body_size_check,
)
from kvstore.mesh.envoy.gateway.keys import NO_KEY, key_questions
from kvstore.mesh.envoy.gateway.routes import no_route, no_route_for_head
from kvstore.mesh.envoy.gateway.visitors import visitor_limits
from kvstore.mesh.envoy.messages import packed
from kvstore.mesh.envoy.names import KEY_FILTER
from kvstore.mesh.envoy.request_rules import (
    add_questions,
    add_rules,
    add_tokens,
    authorizer_filters,
    disable_tokens,
    rule_filters,
    token_filter,
)
from kvstore.mesh.envoy.world import Inquiry

__all__ = ("secure_table", "security_filters")

_ANY_REQUEST: Final = RouteMatch(prefix="/")
_NO_ROUTE: Final = (no_route_for_head(), no_route())


def security_filters(guards: Guards, settings: GatewaySettings) -> list[http.HttpFilter]:
    """Builds the listener's filters that can reject a request, in order."""
    questions = guards.questions(sees_requests=True)
    tokens, _ = _tokens(guards)
    # Older members leave tokens out of the table, and an open connection may get their table after
    # a failover. The listener has a fallback for that, which fetches keys only when it is used.
    for provider in tokens.providers.values() if tokens else ():
        if provider.HasField("remote_jwks"):
            provider.remote_jwks.ClearField("async_fetch")
    verifying = token_filter(tokens)
    verifying.disabled = tokens is None
    filters = [*authorizer_filters(len(questions)), verifying]
    # Rate limits come first, and so protect authorizers too, unless the route can still change.
    may_reroute = tokens or any(each.authorizer.clear_route_cache for each in questions)
    filters.insert(len(filters) if may_reroute else 0, visitor_limits())
    return [*filters, *key_questions(settings), *rule_filters(), body_limit(), body_size_check()]


def secure_table(table: RouteConfiguration, inquiry: Inquiry, entrance: Entrance) -> list[str]:
    """Configures those filters in a table that has all its routes. Returns the clusters that the
    filters call."""
    for host in table.virtual_hosts:
        if not host.routes or host.routes[-1].match != _ANY_REQUEST:
            host.routes.extend(_NO_ROUTE)
    _enable_route_filters(table, inquiry)
    guards = guards_of(inquiry, entrance)
    add_rules(table, request_rules_of(inquiry, entrance, table.name, guards))
    questions = guards.questions(sees_requests=True)
    add_questions(table, questions)
    tokens, key_servers = _tokens(guards)
    if tokens:
        add_tokens(table, tokens)
    else:
        disable_tokens(table)
    return [*(each.cluster for each in questions), *key_servers]


def _tokens(guards: Guards) -> tuple[JwtAuthentication | None, list[str]]:
    tokens, key_servers = guards.tokens()
    for provider in tokens.providers.values() if tokens else ():
        provider.clear_route_cache = True  # routes may match claims
    return tokens, key_servers


def _enable_route_filters(table: RouteConfiguration, inquiry: Inquiry) -> None:
    """Enables the filters that only some routes need. Any setting in the table enables a filter for
    all requests; these settings make it do nothing unless the final route overrides them."""
    defaults = table.typed_per_filter_config
    if inquiry.asker.gateway and inquiry.asker.gateway.is_open:
        defaults[KEY_FILTER].CopyFrom(NO_KEY)
    routes = (route for host in table.virtual_hosts for route in host.routes)
    if any(BODY_FILTER in route.typed_per_filter_config for route in routes):
        defaults[BODY_FILTER].CopyFrom(packed(BufferPerRoute(disabled=True)))
        defaults[BODY_SIZE_FILTER].CopyFrom(packed(LuaPerRoute(disabled=True)))
