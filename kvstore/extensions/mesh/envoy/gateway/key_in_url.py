"""Extracts API keys from query parameters and custom headers.

Browsers cannot set headers on WebSockets, so a VirtualService may accept keys in a query parameter
(`kvstore/key-parameter`). The gateway's first filter moves the key to the standard header and
leaves the rest of the URL unchanged. The key is then checked like any other, and appears neither in
traces nor at the application.

The same filter handles a custom header (`kvstore/key-header`), for clients that migrate from
another gateway.

It is a Lua script because Envoy's own parameter removal re-encodes the other parameters, which
breaks signed URLs.
"""

from __future__ import annotations

from string import Template
from typing import Final

from envoy.config.route.v3.route_components_pb2 import Route
from envoy.extensions.filters.http.lua.v3.lua_pb2 import Lua, LuaPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.extensions.mesh.envoy.gateway.keys import KEY_HEADER
from kvstore.extensions.mesh.envoy.messages import packed, struct

URL_FILTER: Final = "key_in_url"
_SCRIPT: Final = Template("""
function envoy_on_request(handle)
  local headers, context = handle:headers(), handle:filterContext()
  local other = context:get("header")
  local sent = other and headers:get(other)
  if sent then
    headers:remove(other)
    sent = sent:gsub("^[Bb][Ee][Aa][Rr][Ee][Rr] +", "")
    if not headers:get("$header") then headers:replace("$header", sent) end
  end
  local parameter = context:get("parameter")
  if not parameter then return end
  local path = headers:get(":path") or ""
  local mark = path:find("?", 1, true)
  if not mark then return end
  local prefix = parameter .. "="
  local others, key = {}, nil
  for each in (path:sub(mark + 1) .. "&"):gmatch("([^&]*)&") do
    if each:sub(1, #prefix) == prefix then
      key = key or each:sub(#prefix + 1)
    else
      others[#others + 1] = each
    end
  end
  if not key then return end
  local rest = table.concat(others, "&")
  headers:replace(":path", path:sub(1, mark - 1) .. (rest == "" and "" or "?" .. rest))
  if not headers:get("$header") then headers:replace("$header", key) end
end
""")


def key_from_url() -> http.HttpFilter:
    """Builds the script's filter. It is disabled unless a route configures it."""
    source = _SCRIPT.substitute(header=KEY_HEADER)
    config = Lua(default_source_code={"inline_string": source})
    return http.HttpFilter(name=URL_FILTER, typed_config=packed(config), disabled=True)


def take_from_url(route: Route, parameter: str, header: str = "") -> None:
    """Configures a route to accept API keys in this query parameter or header."""
    sources = {"parameter": parameter, "header": header}
    config = LuaPerRoute(filter_context=struct({name: it for name, it in sources.items() if it}))
    route.typed_per_filter_config[URL_FILTER].CopyFrom(packed(config))
    # also needed on a route that requires no key
    if KEY_HEADER not in route.request_headers_to_remove:
        route.request_headers_to_remove.append(KEY_HEADER)
