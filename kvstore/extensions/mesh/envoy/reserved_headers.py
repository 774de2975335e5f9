"""Removes the headers that the mesh sets from clients' requests, before anything reads them.

A header is reserved in every spelling that an application may read as the same name. CGI, WSGI and
PHP ignore letter case and do not distinguish hyphens from other punctuation.

The proxies' own headers are removed before Envoy sets them. Those that policies name are removed by
the first HTTP filter, after which Envoy selects the route again. Their names are in the route
configuration, so that a change also applies to open connections.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from envoy.config.common.mutation_rules.v3.mutation_rules_pb2 import HeaderMutation
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.http.header_mutation.v3 import header_mutation_pb2 as late
from envoy.extensions.filters.http.lua.v3.lua_pb2 import Lua, LuaPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.http.early_header_mutation.header_mutation.v3 import (
    header_mutation_pb2 as early,
)

from kvstore.extensions.mesh.envoy.matching import text_match
from kvstore.extensions.mesh.envoy.messages import Message, extension, packed
from kvstore.extensions.mesh.envoy.request_rules import (
    Predicate,
    header_predicate,
    matched_filter,
    skip_unless,
)
from kvstore.extensions.mesh.policy.reserved_headers import ReservedHeaders
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE, Match, StringMatch

# ---- headers of the proxies ---------------------------------------------------------------------

_PUNCTUATION: Final = "[^a-z0-9]"
_NO_HYPHEN: Final = "[^-a-z0-9]"
_FROM_GATEWAYS: Final = f"x{_PUNCTUATION}api{_PUNCTUATION}(client|plan)"
"""The owner and plan of an API key."""
_MISSPELLED: Final = (
    f"x{_NO_HYPHEN}(forwarded|envoy){_PUNCTUATION}.*|x-(forwarded|envoy)(-.*)?{_NO_HYPHEN}.*"
    f"|x{_NO_HYPHEN}api{_PUNCTUATION}(client|plan)|x-api{_NO_HYPHEN}(client|plan)"
)
"""Other spellings of the proxies' headers. Envoy sanitizes only the standard ones."""


def _removal(regex: str) -> HeaderMutation:
    names = text_match(StringMatch(Match.REGEX, regex))
    return HeaderMutation(remove_on_match=HeaderMutation.RemoveOnMatch(key_matcher=names))


def _early_removal(regex: str) -> Message:
    config = early.HeaderMutation(mutations=[_removal(regex)])
    return extension("envoy.http.early_header_mutation.header_mutation", config)


AT_SIDECARS: Final = _early_removal(_MISSPELLED)
AT_GATEWAYS: Final = _early_removal(f"{_MISSPELLED}|{_FROM_GATEWAYS}|x-envoy-.*")
AT_SIDECARS_IF_RELAYED: Final = _early_removal(f"{_MISSPELLED}|{_FROM_GATEWAYS}|x-forwarded-for")
"""The early header mutations of an inbound connection manager. The last is for connections that a
gateway forwards as TCP, whose headers are those of its client."""


def gateway_headers_filter(namespaces: Iterable[str]) -> http.HttpFilter:
    """Builds the sidecar's filter that accepts a gateway's headers only with the certificate of a
    gateway in one of these namespaces, of which there must be several."""
    identities = (StringMatch(Match.SUFFIX, f"/ns/{it}/sa/{GATEWAY_SERVICE}") for it in namespaces)
    trusted = [header_predicate("x-forwarded-client-cert", each) for each in identities]
    is_other = Predicate(not_matcher=Predicate(or_matcher={"predicate": trusted}))
    config = late.HeaderMutation(mutations={"request_mutations": [_removal(_FROM_GATEWAYS)]})
    removal = extension("envoy.filters.http.header_mutation", config)
    return matched_filter("gateway_headers", skip_unless(is_other), removal)


# ---- headers of policies ------------------------------------------------------------------------

_FILTER: Final = "policy_headers"
_SCRIPT: Final = """
function envoy_on_request(handle)
  local headers, context, forged = handle:headers(), handle:filterContext(), {}
  local patterns, kept = context:get("patterns"), context:get("kept")
  for name in pairs(headers) do
    if name:sub(1, 1) ~= ":" and not kept[name] then
      for _, pattern in ipairs(patterns) do
        if name:find(pattern) then forged[#forged + 1] = name end
      end
    end
  end
  for _, name in ipairs(forged) do headers:remove(name) end
end
"""


def policy_headers_filter() -> http.HttpFilter:
    """Builds the script's filter, which must be the first. It is disabled unless the route
    configuration reserves headers."""
    config = Lua(default_source_code={"inline_string": _SCRIPT})
    return http.HttpFilter(name=_FILTER, typed_config=packed(config), disabled=True)


def reserve_headers(table: RouteConfiguration, reserved: ReservedHeaders) -> None:
    """Makes a route configuration remove the headers that its policies set."""
    if reserved.names:
        config = LuaPerRoute()
        config.filter_context["patterns"] = sorted(set(_lua_patterns(reserved.names)))
        config.filter_context["kept"] = dict.fromkeys(sorted(reserved.kept), True)
        table.typed_per_filter_config[_FILTER].CopyFrom(packed(config))


def _lua_patterns(names: Iterable[StringMatch]) -> Iterable[str]:
    for how, text in names:
        body = "".join(each if each.isalnum() else "%W" for each in text.lower())
        yield ("" if how is Match.SUFFIX else "^") + body + ("" if how is Match.PREFIX else "$")
