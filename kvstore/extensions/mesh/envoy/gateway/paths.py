"""Decodes and merges slashes for the hosts of a gateway whose checks depend on the path.

Envoy's own options for this belong to the listener. They would change the paths of all hosts, and
turning them on would drain all connections. A script does the same for the requests that the route
configuration selects: by `Host` header for authorization policies, and by a host's first route for
the checks of its routes. Envoy then selects the route again.

Whatever the script leaves ambiguous is denied, by `ambiguous_requests` or by that first route.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from envoy.config.core.v3.extension_pb2 import TypedExtensionConfig
from envoy.config.route.v3.route_components_pb2 import Route
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.common.matching.v3.extension_matcher_pb2 import (
    ExtensionWithMatcher,
    ExtensionWithMatcherPerRoute,
)
from envoy.extensions.filters.common.matcher.action.v3.skip_action_pb2 import SkipFilter
from envoy.extensions.filters.http.lua.v3.lua_pb2 import Lua
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.type.matcher.v3.http_inputs_pb2 import HttpRequestHeaderMatchInput
from xds.core.v3.extension_pb2 import TypedExtensionConfig as Extension
from xds.type.matcher.v3.matcher_pb2 import Matcher
from xds.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.access import AuthorizationRule
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.envoy.matching import text_match
from kvstore.extensions.mesh.envoy.messages import packed

_FILTER: Final = "normalize_path"
_SCRIPT: Final = """
function envoy_on_request(handle)
  local headers = handle:headers()
  local path, query = (headers:get(":path") or ""):match("^(/[^?]*)(.*)$")
  if not path then return end
  local segments, ends_with_dots = {}, false
  for each in path:gsub("%%2[Ff]", "/"):gsub("%%5[Cc]", "/"):gmatch("/([^/]*)") do
    ends_with_dots = each == "." or each == ".."
    if each == ".." then
      table.remove(segments)
    elseif each ~= "." then
      segments[#segments + 1] = each
    end
  end
  path = "/" .. table.concat(segments, "/") .. (ends_with_dots and "/" or "")
  headers:replace(":path", path:gsub("//+", "/") .. query)
end
"""
_Predicate: TypeAlias = Matcher.MatcherList.Predicate
_SLASHES: Final = StringMatch(Match.REGEX, "(?i)[^?]*(//|%2f|%5c).*")
"""Matches a `:path` that the script changes."""


def path_filter() -> http.HttpFilter:
    """Builds the script's filter, which must be the first. It is disabled unless the route
    configuration selects requests for it."""
    script = packed(Lua(default_source_code={"inline_string": _SCRIPT}))
    config = ExtensionWithMatcher(
        xds_matcher=_only([]),
        extension_config=TypedExtensionConfig(name=_FILTER, typed_config=script),
    )
    return http.HttpFilter(name=_FILTER, typed_config=packed(config), disabled=True)


def normalize_route(route: Route) -> None:
    """Normalizes the paths of the requests that match a route."""
    _select(route, [])


def normalize_hosts(table: RouteConfiguration, scopes: Iterable[AuthorizationRule]) -> None:
    """Normalizes the paths of the requests that match any of these keys of `path_scopes`."""
    if hosts := [list(_host_conditions(each)) for each in scopes]:
        _select(table, [_any([_all(each) for each in hosts])] if all(hosts) else [])


def _select(scope: RouteConfiguration | Route, conditions: Sequence[_Predicate]) -> None:
    config = ExtensionWithMatcherPerRoute(xds_matcher=_only(conditions))
    scope.typed_per_filter_config[_FILTER].CopyFrom(packed(config))


def _only(conditions: Sequence[_Predicate]) -> Matcher:
    """Builds a matcher that skips the script unless it has work to do and all conditions hold."""
    needed = _all([_header(":path", _SLASHES), *conditions])
    skip = Matcher.OnMatch(action=Extension(name="skip", typed_config=packed(SkipFilter())))
    others = Matcher.MatcherList.FieldMatcher(
        predicate=_Predicate(not_matcher=needed), on_match=skip
    )
    return Matcher(matcher_list=Matcher.MatcherList(matchers=[others]))


def _host_conditions(scope: AuthorizationRule) -> Iterator[_Predicate]:
    """Translates the conditions so that they match exactly what they match in a policy."""
    (operation,) = scope.operations
    conditions = ((each.values, each.not_values, False) for each in scope.conditions)
    for values, not_values, any_case in ((operation.hosts, operation.not_hosts, True), *conditions):
        if values:
            yield _any([_header(":authority", each, any_case) for each in values])
        for each in not_values:
            yield _Predicate(not_matcher=_header(":authority", each, any_case))


def _header(name: str, value: StringMatch, ignore_case: bool = False) -> _Predicate:
    # Envoy's and xDS's string matchers have the same encoding, but the latter needs an engine.
    text = StringMatcher.FromString(text_match(value, ignore_case=ignore_case).SerializeToString())
    if text.HasField("safe_regex"):
        text.safe_regex.google_re2.SetInParent()
    header = Extension(
        name=name, typed_config=packed(HttpRequestHeaderMatchInput(header_name=name))
    )
    return _Predicate(single_predicate={"input": header, "value_match": text})


def _all(found: Sequence[_Predicate]) -> _Predicate:
    return found[0] if len(found) == 1 else _Predicate(and_matcher={"predicate": found})


def _any(found: Sequence[_Predicate]) -> _Predicate:
    return found[0] if len(found) == 1 else _Predicate(or_matcher={"predicate": found})
