"""API key checks: the gateway calls a member to authorize each request.

The check takes longer than proxying the request, so requests with a busy key need not wait for it
every time. The member's response pre-authorizes a number of further requests
(`kvstore/extensions/mesh/ext_authz/account.py`), which pass immediately. They are reported to the
member with the next upstream response, or once there are `AHEAD_REPORT_BATCH` of them. Every
request is therefore counted, and a revoked key works for at most `AHEAD_MS`.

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

from kvstore.extensions.mesh.envoy.filters import http_filter
from kvstore.extensions.mesh.envoy.messages import boolean, duration, number, packed
from kvstore.extensions.mesh.envoy.names import KEY_FILTER
from kvstore.extensions.mesh.envoy.node_metadata import GatewaySettings

AHEAD_BUSY_CALLS: Final = 10
AHEAD_BUSY_MS: Final = 100
"""A key is busy if one worker thread gets this many requests with it in this interval."""
AHEAD_MS: Final = 250
"""Lifetime of a pre-authorization for a busy key."""
AHEAD_REPORT_BATCH: Final = 4
"""Number of pre-authorized requests after which they are reported without waiting for a
response."""
AHEAD_KEYS_MAX: Final = 5_000
"""Number of keys, valid or not, that a worker thread tracks."""
KEY_CHECK_TIMEOUT_MS: Final = 4_000
"""Timeout of an API key check. It allows for a leader election."""
KEY_TRY_MS: Final = 1_000
"""Timeout of one attempt, after which another member is tried."""
KEY_TRIES: Final = 6
"""Includes attempts that fail immediately because a member is unreachable."""
KEY_BACKOFF_MS: Final = 1
"""Initial backoff before trying another member. It grows exponentially."""

_MEMBERS: Final = "discovery"
"""The bootstrap cluster through which a gateway reaches the members."""
KEY_HEADER: Final = "x-api-key"
"""The API key header. It is removed after the check so that applications never see a key that is
valid for other services."""
_RETRY_ON: Final = "connect-failure,refused-stream,reset,unavailable"
"""Errors after which the check is retried on another member. A member that crashes during a check
may already have counted the request, but counting twice is better than rejecting it."""
_NEXT_MEMBER: Final = RetryPolicy.RetryPriority(
    name="envoy.retry_priorities.previous_priorities",
    typed_config=packed(PreviousPrioritiesConfig(update_frequency=1)),
)
"""Sends retries to the next member in the gateway's priority order."""


def key_check_filters(settings: GatewaySettings) -> Iterator[http.HttpFilter]:
    """Builds the filters that send API keys to a cluster member for validation.

    If the gateway does not require a key by default, individual routes enable them.
    """
    service = GrpcService(
        envoy_grpc=GrpcService.EnvoyGrpc(cluster_name=_MEMBERS),
        timeout=duration(KEY_CHECK_TIMEOUT_MS),
        retry_policy=RetryPolicy(
            retry_on=_RETRY_ON,
            num_retries=number(KEY_TRIES - 1),
            retry_priority=_NEXT_MEMBER,
            # Envoy's default backoff is up to a second. The maximum interval also limits each
            # attempt.
            retry_back_off=BackoffStrategy(
                base_interval=duration(KEY_BACKOFF_MS), max_interval=duration(KEY_TRY_MS)
            ),
        ),
    )
    config = ExtAuthz(
        grpc_service=service,
        transport_api_version=ApiVersion.V3,
        failure_mode_allow=settings.allows_without_cluster,
        status_on_error=HttpStatus(code=StatusCode.ServiceUnavailable),
        # Members must not see tokens and cookies.
        allowed_headers=ListStringMatcher(
            patterns=[StringMatcher(exact=KEY_HEADER, ignore_case=True)]
        ),
    )
    if not settings.is_open:
        config.filter_enabled_metadata.CopyFrom(NEEDS_CHECK)
        yield ahead(_MEMBERS, KEY_HEADER)
    yield http_filter("ext_authz", config, disabled=settings.is_open)


def require_key(service: str, route: str) -> Any:
    """Returns the per-route configuration that requires an API key for this service."""
    found = ExtAuthzPerRoute()
    # This runs once per service, and is three times faster than a nested constructor.
    extensions = found.check_settings.context_extensions
    extensions["route"] = route
    if service:
        extensions["service"] = service
    return Any(type_url=NO_KEY.type_url, value=found.SerializeToString(deterministic=True))


NO_KEY: Final = packed(ExtAuthzPerRoute(disabled=True))


def require_no_key(route: Route) -> None:
    """Configures a route to require no API key. A key that is sent anyway is removed."""
    route.typed_per_filter_config[KEY_FILTER].CopyFrom(NO_KEY)
    route.typed_per_filter_config[AHEAD_FILTER].CopyFrom(NEVER_AHEAD)
    if route.HasField("route"):
        route.request_headers_to_remove.append(KEY_HEADER)


AHEAD_FILTER: Final = "envoy.filters.http.lua"
_METADATA_NAMESPACE: Final = "kvstore.ahead"
"""The dynamic metadata namespace for the script's per-request state."""
NEVER_AHEAD: Final = packed(LuaPerRoute(disabled=True))
"""Disables the script on a route that requires no key."""
NEEDS_CHECK: Final = MetadataMatcher(
    filter=_METADATA_NAMESPACE,
    path=[MetadataMatcher.PathSegment(key="passes")],
    value=ValueMatcher(bool_match=True),
    invert=True,
)
"""Matches requests that are not pre-authorized."""

_SCRIPT: Final = Template("""
local by_key, by_number, count, number = {}, {}, 0, 0
local unreported = nil  -- the key whose admitted requests have not been reported yet

-- Encodes a length-delimited protobuf field.
local function field(tag, text)
  local size = #text
  if size < 128 then return string.char(tag, size) .. text end
  return string.char(tag, size % 128 + 128, math.floor(size / 128)) .. text
end

-- Encodes a gRPC frame with a CheckRequest that reports `calls` requests for a key.
local function check_request(key, calls)
  local header = field(26, field(10, "$header") .. field(18, key))
  local extension = field(82, field(10, "calls") .. field(18, tostring(calls)))
  local message = field(10, field(34, field(18, header)) .. extension)
  return string.char(0, 0, 0, math.floor(#message / 256), #message % 256) .. message
end

local function report(handle)
  local entry = unreported
  unreported = nil
  local calls = entry.pending
  entry.pending = 0
  entry.frames[calls] = entry.frames[calls] or check_request(entry.key, calls)
  handle:httpCall("$members", {
    [":method"] = "POST", [":authority"] = "$members",
    [":path"] = "/envoy.service.auth.v3.Authorization/Check",
    ["content-type"] = "application/grpc", ["te"] = "trailers",
  }, entry.frames[calls], $timeout_ms, true)
end

local function add_entry(key, now)
  if count == $keys then by_key, by_number, count = {}, {}, 0 end
  count, number = count + 1, number + 1
  local entry = {
    key = key, number = number, calls = 0, since = now, before = 0, busy = false,
    ahead = 0, checked = 0, checked_at = 0, pending = 0, frames = {},
  }
  by_key[key], by_number[number] = entry, entry
  return entry
end

function envoy_on_request(handle)
  local headers = handle:headers()
  local key = headers:get("$header")
  if key == nil or #key > 1000 then return end
  local now = handle:timestamp()
  local entry = by_key[key] or add_entry(key, now)
  entry.calls = entry.calls + 1
  local elapsed = now - entry.since
  if elapsed < 0 or elapsed >= $busy_ms then
    local busy = elapsed >= 0 and (entry.calls - entry.before) * $busy_ms >= $busy_calls * elapsed
    -- Discard an allowance from an earlier busy period, because the key or its plan may have
    -- changed since.
    if busy and not entry.busy then entry.ahead = 0 end
    entry.busy = busy
    entry.since, entry.before = now, entry.calls
  end
  local is_fresh = now >= entry.checked_at and now < entry.checked_at + $valid_ms
  local passes = entry.busy and entry.ahead > 0 and is_fresh
  -- Report before the next check, so that its response includes these requests.
  if unreported and (unreported ~= entry or not passes) then report(handle) end
  if not entry.busy then return end
  local notes = handle:streamInfo():dynamicMetadata()
  notes:set("$notes", "key", entry.number)
  if not passes then
    notes:set("$notes", "at", now)
    notes:set("$notes", "call", entry.calls)
    return
  end
  entry.ahead = entry.ahead - 1
  entry.pending = entry.pending + 1
  unreported = entry
  if entry.pending == $report_after then report(handle) end
  headers:remove("$header")
  headers:replace("x-api-client", entry.client)
  headers:replace("x-api-plan", entry.plan)
  notes:set("$notes", "passes", true)
  notes:set("$answer", "client", entry.client)
  -- Subtract the requests that arrived after the last check.
  if entry.left then
    notes:set("$notes", "left", math.max(0, entry.left - entry.calls + entry.checked))
  end
end

function envoy_on_response(handle)
  if unreported then report(handle) end
  local all = handle:streamInfo():dynamicMetadata()
  local notes = all:get("$notes")
  local entry = notes and by_number[notes.key]
  if not entry then return end
  local headers = handle:headers()
  if not notes.passes then
    local result = all:get("$answer")
    if result and result.ahead and notes.call > entry.checked then
      entry.checked, entry.checked_at = notes.call, notes.at
      entry.ahead, entry.left = result.ahead, nil
      entry.client, entry.plan = result.client, result.plan
      -- If the plan has no limits, any rate limit headers come from the upstream service.
      if not result.unlimited then
        entry.policy, entry.limit = headers:get("ratelimit-policy"), headers:get("ratelimit-limit")
        entry.left = tonumber(headers:get("ratelimit-remaining"))
        entry.resets_at = notes.at + 1000 * (tonumber(headers:get("ratelimit-reset")) or 0)
      end
    end
  elseif notes.left then
    headers:replace("ratelimit-policy", entry.policy)
    headers:replace("ratelimit-limit", entry.limit)
    headers:replace("ratelimit-remaining", string.format("%d", notes.left))
    local reset = math.max(0, math.ceil((entry.resets_at - handle:timestamp()) / 1000))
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
        notes=_METADATA_NAMESPACE,
        answer=KEY_FILTER,
        timeout_ms=KEY_CHECK_TIMEOUT_MS,
        keys=AHEAD_KEYS_MAX,
        busy_ms=AHEAD_BUSY_MS,
        busy_calls=AHEAD_BUSY_CALLS,
        valid_ms=AHEAD_MS,
        report_after=AHEAD_REPORT_BATCH,
    )
    # By default Envoy selects the route again after a script changes headers. A request must keep
    # the route for which the limits were applied, as it does when a member checks its key.
    config = Lua(default_source_code={"inline_string": source}, clear_route_cache=boolean(False))
    return http_filter("lua", config)
