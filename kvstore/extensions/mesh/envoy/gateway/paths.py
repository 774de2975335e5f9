"""Decodes and merges slashes for the hosts of a gateway whose checks depend on the path.

Envoy's own options for this belong to the listener. They would change the paths of all hosts, and
turning them on would drain all connections. A script does the same for the requests that the route
configuration selects: by `Host` header for authorization policies, and by a host's first route for
the checks of its routes. Envoy then selects the route again.

Whatever the script leaves ambiguous is denied, by `ambiguous_requests` or by the host's first
routes. `rewrite_checks` covers what a regular expression makes of the path afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from envoy.config.route.v3.route_components_pb2 import Route
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.http.header_mutation.v3.header_mutation_pb2 import HeaderMutation
from envoy.extensions.filters.http.header_to_metadata.v3.header_to_metadata_pb2 import (
    Config as ToMetadata,
)
from envoy.extensions.filters.http.lua.v3.lua_pb2 import Lua
from envoy.extensions.filters.http.rbac.v3.rbac_pb2 import RBAC
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.extensions.mesh.envoy.messages import Message, extension
from kvstore.extensions.mesh.envoy.request_rules import (
    Predicate,
    header_predicate,
    matched_filter,
    set_matcher,
    skip_unless,
)
from kvstore.extensions.mesh.resources.access import AuthorizationRule
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.routing import RegexRewrite

_FILTER: Final = "normalize_path"
_COPY: Final = "x-kvstore-path"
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
_SLASHES: Final = header_predicate(":path", StringMatch(Match.REGEX, "(?i)[^?]*(//|%2f|%5c).*"))
"""Matches a `:path` that the script changes."""


def path_filter() -> http.HttpFilter:
    """Builds the script's filter, which must be the first. It is disabled unless the route
    configuration selects requests for it."""
    script = extension(_FILTER, Lua(default_source_code={"inline_string": _SCRIPT}))
    return matched_filter(_FILTER, skip_unless(_SLASHES), script, disabled=True)


def normalize_route(route: Route) -> None:
    """Normalizes the paths of the requests that match a route."""
    set_matcher(route, _FILTER, skip_unless(_SLASHES))


def normalize_hosts(table: RouteConfiguration, scopes: Iterable[AuthorizationRule]) -> None:
    """Normalizes the paths of the requests that match any of these keys of `path_scopes`."""
    if hosts := [list(_host_conditions(each)) for each in scopes]:
        conditions = [_any([_all(each) for each in hosts])] if all(hosts) else []
        set_matcher(table, _FILTER, skip_unless(_all([_SLASHES, *conditions])))


def rewrite_checks(probes: Iterable[tuple[RegexRewrite, list[str]]]) -> list[Message]:
    """Builds the filters, if any, that deny a request because of its route's `rewrite_probes`.

    The router rewrites after all filters have run, so these apply the substitutions to a copy.
    Envoy omits a result that is empty or longer than 8 KiB. A path is then denied, unless it has no
    dot and only dot segments matter.
    """
    rules: list[dict[str, object]] = []
    denied: list[object] = []
    for at, (regex, results) in enumerate(probes):
        substitution = {"pattern": {"regex": regex.match}, "substitution": regex.rewrite}
        result = {"metadata_namespace": _COPY, "key": str(at), "regex_value_rewrite": substitution}
        rules.append({"header": _COPY, "on_header_present": result})
        is_omitted = {"not_rule": _has_result(at, {"present_match": True})}
        has_dot = {"url_path": {"path": {"contains": "."}}}
        denied.append(is_omitted if at else {"and_rules": {"rules": [is_omitted, has_dot]}})
        denied += (
            _has_result(at, {"string_match": {"safe_regex": {"regex": each}}}) for each in results
        )
    if not rules:
        return []
    rules[-1]["remove"] = True
    header = {"key": _COPY, "value": "%PATH(NQ:PATH)%"}
    copy = {"append": {"header": header, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}}
    policy = {"permissions": denied, "principals": [{"any": True}]}
    return [
        extension("copy_path", HeaderMutation(mutations={"request_mutations": [copy]})),
        extension("rewrite_copy", ToMetadata(request_rules=rules)),
        extension("check_copy", RBAC(rules={"action": "DENY", "policies": {"path": policy}})),
    ]


def _host_conditions(scope: AuthorizationRule) -> Iterator[Predicate]:
    """Translates the conditions so that they match exactly what they match in a policy."""
    (operation,) = scope.operations
    conditions = ((each.values, each.not_values, False) for each in scope.conditions)
    for values, not_values, any_case in ((operation.hosts, operation.not_hosts, True), *conditions):
        if values:
            yield _any([header_predicate(":authority", each, any_case) for each in values])
        for each in not_values:
            yield Predicate(not_matcher=header_predicate(":authority", each, any_case))


def _all(found: Sequence[Predicate]) -> Predicate:
    return found[0] if len(found) == 1 else Predicate(and_matcher={"predicate": found})


def _any(found: Sequence[Predicate]) -> Predicate:
    return found[0] if len(found) == 1 else Predicate(or_matcher={"predicate": found})


def _has_result(number: int, value: dict[str, object]) -> dict[str, object]:
    """Returns a permission that matches the stored result of a probe."""
    matcher = {"filter": _COPY, "path": [{"key": str(number)}], "value": value}
    return {"sourced_metadata": {"metadata_matcher": matcher}}
