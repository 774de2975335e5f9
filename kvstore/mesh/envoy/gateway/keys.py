"""API key checks: the gateway calls a member to authorize each request.

The check takes longer than proxying the request, so requests with a busy key need not wait for it
every time. The member's response pre-authorizes a number of further requests
(`kvstore/doors/quotas/account.py`), which pass immediately. They are reported to the member with
the next upstream response, or once there are `AHEAD_TOLD` of them. Every request is therefore
counted, and a revoked key works for at most `AHEAD_MS`.

A Lua script implements this. Each Envoy worker thread has its own copy, which keeps keys only in
memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from string import Template
from typing import Final

from envoy.config.core.v3.backoff_pb2 import BackoffStrategy
from envoy.config.core.v3.base_pb2 import RetryPolicy
from envoy.config.core.v3.config_source_pb2 import ApiVersion
from envoy.config.core.v3.grpc_service_pb2 import GrpcService
from envoy.config.route.v3.route_components_pb2 import Route
from envoy.extensions.filters.http.ext_authz.v3.ext_authz_pb2 import (
    ExtAuthz,
    ExtAuthzPerRoute,
)
from envoy.extensions.filters.http.lua.v3.lua_pb2 import Lua, LuaPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.retry.priority.previous_priorities.v3.previous_priorities_config_pb2 import (
    PreviousPrioritiesConfig,
)
from envoy.type.matcher.v3.metadata_pb2 import MetadataMatcher
from envoy.type.matcher.v3.string_pb2 import ListStringMatcher, StringMatcher
from envoy.type.matcher.v3.value_pb2 import ValueMatcher
from envoy.type.v3.http_status_pb2 import HttpStatus, StatusCode
from google.protobuf.any_pb2 import Any

from kvstore.mesh.envoy.askers import GatewaySettings
from kvstore.mesh.envoy.filters import http_filter
from kvstore.mesh.envoy.limits import (
    AHEAD_BUSY_CALLS,
    AHEAD_BUSY_MS,
    AHEAD_KEYS_MAX,
    AHEAD_MS,
    AHEAD_TOLD,
    KEY_ANSWER_MS,
    KEY_PAUSE_MS,
    KEY_TRIES,
    KEY_TRY_MS,
)
from kvstore.mesh.envoy.messages import boolean, duration, number, packed
from kvstore.mesh.envoy.names import KEY_FILTER

__all__ = (
    "AHEAD_FILTER",
    "IS_ASKED",
    "KEY_HEADER",
    "NEVER_AHEAD",
    "NO_KEY",
    "ahead",
    "key_questions",
    "key_wanted",
    "want_no_key",
)

_MEMBERS: Final = "discovery"
"""The bootstrap cluster through which a gateway reaches the members."""
KEY_HEADER: Final = "x-api-key"
"""The API key header. It is removed after the check so that applications never see a key that is
valid for other services."""
_ASKED_AGAIN: Final = "connect-failure,refused-stream,reset,unavailable"
"""Errors after which the check is retried on another member. A member that crashes during a check
may already have counted the request, but counting twice is better than rejecting it."""
_ELSEWHERE: Final = RetryPolicy.RetryPriority(
    name="envoy.retry_priorities.previous_priorities",
    typed_config=packed(PreviousPrioritiesConfig(update_frequency=1)),
)
"""Sends retries to the next member in the gateway's priority order."""


def key_questions(settings: GatewaySettings) -> Iterator[http.HttpFilter]:
    """Builds the filters that check API keys with a member. At an open gateway, only some routes
    enable them."""
    asked = GrpcService(
        envoy_grpc=GrpcService.EnvoyGrpc(cluster_name=_MEMBERS),
        timeout=duration(KEY_ANSWER_MS),
        retry_policy=RetryPolicy(
            retry_on=_ASKED_AGAIN,
            num_retries=number(KEY_TRIES - 1),
            retry_priority=_ELSEWHERE,
            # Envoy's default backoff is up to a second. The maximum interval also limits each
            # attempt.
            retry_back_off=BackoffStrategy(
                base_interval=duration(KEY_PAUSE_MS), max_interval=duration(KEY_TRY_MS)
            ),
        ),
    )
    config = ExtAuthz(
        grpc_service=asked,
        transport_api_version=ApiVersion.V3,
        failure_mode_allow=settings.allows_without_cluster,
        status_on_error=HttpStatus(code=StatusCode.ServiceUnavailable),
        # Members must not see tokens and cookies.
        allowed_headers=ListStringMatcher(
            patterns=[StringMatcher(exact=KEY_HEADER, ignore_case=True)]
        ),
    )
    if not settings.is_open:
        config.filter_enabled_metadata.CopyFrom(IS_ASKED)
        yield ahead(_MEMBERS, KEY_HEADER)
    found = http_filter("ext_authz", config)
    found.disabled = settings.is_open
    yield found


def key_wanted(service: str, route: str) -> Any:
    """Returns the per-route configuration that requires an API key for this service."""
    found = ExtAuthzPerRoute()
    # This runs once per service, and is three times faster than a nested constructor.
    told = found.check_settings.context_extensions
    told["route"] = route
    if service:
        told["service"] = service
    return Any(type_url=NO_KEY.type_url, value=found.SerializeToString(deterministic=True))


NO_KEY: Final = packed(ExtAuthzPerRoute(disabled=True))


def want_no_key(route: Route) -> None:
    """Configures a route to require no API key. A key that is sent anyway is removed."""
    route.typed_per_filter_config[KEY_FILTER].CopyFrom(NO_KEY)
    route.typed_per_filter_config[AHEAD_FILTER].CopyFrom(NEVER_AHEAD)
    if route.HasField("route"):
        route.request_headers_to_remove.append(KEY_HEADER)


AHEAD_FILTER: Final = "envoy.filters.http.lua"
_NOTES: Final = "kvstore.ahead"
"""The dynamic metadata namespace for the script's per-request state."""
NEVER_AHEAD: Final = packed(LuaPerRoute(disabled=True))
"""Disables the script on a route that requires no key."""
IS_ASKED: Final = MetadataMatcher(
    filter=_NOTES,
    path=[MetadataMatcher.PathSegment(key="passes")],
    value=ValueMatcher(bool_match=True),
    invert=True,
)
"""Matches requests that are not pre-authorized."""

_SCRIPT: Final = Template("""
local by_key, by_number, count, number = {}, {}, 0, 0
local owing = nil  -- a key with calls that the member was not told of

-- A field of protobuf: its tag, and a text as its value.
local function field(tag, text)
  local size = #text
  if size < 128 then return string.char(tag, size) .. text end
  return string.char(tag, size % 128 + 128, math.floor(size / 128)) .. text
end

-- A CheckRequest for so many calls with a key, as gRPC frames it.
local function question(key, calls)
  local header = field(26, field(10, "$header") .. field(18, key))
  local told = field(82, field(10, "calls") .. field(18, tostring(calls)))
  local message = field(10, field(34, field(18, header)) .. told)
  return string.char(0, 0, 0, math.floor(#message / 256), #message % 256) .. message
end

local function tell(handle)
  local one = owing
  owing = nil
  local calls = one.owed
  one.owed = 0
  one.questions[calls] = one.questions[calls] or question(one.key, calls)
  handle:httpCall("$members", {
    [":method"] = "POST", [":authority"] = "$members",
    [":path"] = "/envoy.service.auth.v3.Authorization/Check",
    ["content-type"] = "application/grpc", ["te"] = "trailers",
  }, one.questions[calls], $patience, true)
end

local function remember(key, now)
  if count == $keys then by_key, by_number, count = {}, {}, 0 end
  count, number = count + 1, number + 1
  local one = {
    key = key, number = number, calls = 0, since = now, before = 0, busy = false,
    ahead = 0, asked = 0, asked_at = 0, owed = 0, questions = {},
  }
  by_key[key], by_number[number] = one, one
  return one
end

function envoy_on_request(handle)
  local headers = handle:headers()
  local key = headers:get("$header")
  if key == nil or #key > 1000 then return end
  local now = handle:timestamp()
  local one = by_key[key] or remember(key, now)
  one.calls = one.calls + 1
  local past = now - one.since
  if past < 0 or past >= $busy_ms then
    local busy = past >= 0 and (one.calls - one.before) * $busy_ms >= $busy_calls * past
    -- Since it was busy before, calls were asked about one by one: the key or its plan may have
    -- changed.
    if busy and not one.busy then one.ahead = 0 end
    one.busy = busy
    one.since, one.before = now, one.calls
  end
  local is_fresh = now >= one.asked_at and now < one.asked_at + $lasts
  local passes = one.busy and one.ahead > 0 and is_fresh
  -- Before a question, or its answer would not count them.
  if owing and (owing ~= one or not passes) then tell(handle) end
  if not one.busy then return end
  local notes = handle:streamInfo():dynamicMetadata()
  notes:set("$notes", "key", one.number)
  if not passes then
    notes:set("$notes", "at", now)
    notes:set("$notes", "call", one.calls)
    return
  end
  one.ahead = one.ahead - 1
  one.owed = one.owed + 1
  owing = one
  if one.owed == $told then tell(handle) end
  headers:remove("$header")
  headers:replace("x-api-client", one.client)
  headers:replace("x-api-plan", one.plan)
  notes:set("$notes", "passes", true)
  notes:set("$answer", "client", one.client)
  -- The answer to an earlier call does not count those since.
  if one.left then notes:set("$notes", "left", math.max(0, one.left - one.calls + one.asked)) end
end

function envoy_on_response(handle)
  if owing then tell(handle) end
  local all = handle:streamInfo():dynamicMetadata()
  local notes = all:get("$notes")
  local one = notes and by_number[notes.key]
  if not one then return end
  local headers = handle:headers()
  if not notes.passes then
    local told = all:get("$answer")
    if told and told.ahead and notes.call > one.asked then
      one.asked, one.asked_at = notes.call, notes.at
      one.ahead, one.client, one.plan, one.left = told.ahead, told.client, told.plan, nil
      -- Without limits such headers are those of the service.
      if not told.unlimited then
        one.policy, one.limit = headers:get("ratelimit-policy"), headers:get("ratelimit-limit")
        one.left = tonumber(headers:get("ratelimit-remaining"))
        one.ends = notes.at + 1000 * (tonumber(headers:get("ratelimit-reset")) or 0)
      end
    end
  elseif notes.left then
    headers:replace("ratelimit-policy", one.policy)
    headers:replace("ratelimit-limit", one.limit)
    headers:replace("ratelimit-remaining", string.format("%d", notes.left))
    local reset = math.max(0, math.ceil((one.ends - handle:timestamp()) / 1000))
    headers:replace("ratelimit-reset", string.format("%d", reset))
  end
end
""")


def ahead(members: str, header: str) -> http.HttpFilter:
    """Builds the pre-authorization filter, which runs before `ext_authz`. `members` is the cluster
    to report to, and `header` carries the key."""
    source = _SCRIPT.substitute(
        members=members,
        header=header,
        notes=_NOTES,
        answer=KEY_FILTER,
        patience=KEY_ANSWER_MS,
        keys=AHEAD_KEYS_MAX,
        busy_ms=AHEAD_BUSY_MS,
        busy_calls=AHEAD_BUSY_CALLS,
        lasts=AHEAD_MS,
        told=AHEAD_TOLD,
    )
    # By default Envoy selects the route again after a script changes headers. A request must keep
    # the route for which the limits were applied, as it does when a member checks its key.
    config = Lua(default_source_code={"inline_string": source}, clear_route_cache=boolean(False))
    return http_filter("lua", config)
