"""Builds the HTTP filters that differ between gateways and sidecars.

Gateway clients are untrusted, so reserved headers are stripped, slow clients time out, and Envoy's
local replies are formatted as JSON.

A gateway also retries more. A sidecar retries only requests that certainly did not reach the
application, and leaves the rest to the calling application. External clients do not know the
instances and should not see an error when one crashes during a request, so a gateway retries the
idempotent methods in `_METHODS` in any case. A configured retry policy overrides this.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from envoy.config.accesslog.v3.accesslog_pb2 import (
    AccessLogFilter,
    AndFilter,
    ComparisonFilter,
    ExtensionFilter,
    ResponseFlagFilter,
    StatusCodeFilter,
)
from envoy.config.common.mutation_rules.v3.mutation_rules_pb2 import HeaderMutation
from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption, RuntimeUInt32
from envoy.config.core.v3.substitution_format_string_pb2 import SubstitutionFormatString
from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.route.v3.route_components_pb2 import Route
from envoy.extensions.access_loggers.filters.cel.v3.cel_pb2 import ExpressionFilter
from envoy.extensions.filters.http.composite.v3.composite_pb2 import ExecuteFilterAction
from envoy.extensions.filters.http.header_mutation.v3 import header_mutation_pb2 as late
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from xds.type.v3.typed_struct_pb2 import TypedStruct

from kvstore.extensions.mesh.envoy.authorizers import NOT_CHECKED
from kvstore.extensions.mesh.envoy.connection_reports import request_reports
from kvstore.extensions.mesh.envoy.filters import manager
from kvstore.extensions.mesh.envoy.messages import (
    Message,
    boolean,
    duration,
    extension,
    number,
    packed,
    struct,
)
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.request_rules import (
    composite_filter,
    header_predicate,
    matched_filter,
    set_action,
    skip_unless,
)
from kvstore.extensions.mesh.envoy.reserved_headers import AT_GATEWAYS, policy_headers_filter
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch

HEADERS_KIB: Final = 60
"""Default request header size limit of a gateway."""
GATEWAY_HEADERS_MS: Final = 60_000
"""Timeout for receiving a request's headers."""
GATEWAY_IDLE_MS: Final = 3_600_000
"""Idle timeout of a request or response."""

BODY_FILTER: Final = "body_limit"
_BODY_LIMIT: Final = (
    "type.googleapis.com/envoy.extensions.filters.http.body_size_limit.v3.BodySizeLimit"
)
RETRY_HEADER: Final = "x-envoy-retry-on"
"""The header that makes Envoy retry a request. A route that removes it uses only its own retry
policy."""
_METHODS: Final = "GET|HEAD|OPTIONS|TRACE|PUT|DELETE"
_NOT_FOUND: Final = 404
NO_ROUTE: Final = (
    "no_route",
    "no route of this host matches the request",
    "check the path, the method and the headers",
)
"""The error code, message and remedy for a request that matches no route of its host."""


def body_limit() -> http.HttpFilter:
    """Builds the filter that limits bodies of unknown length. It is disabled unless a route uses
    `set_last_filters`."""
    return composite_filter(BODY_FILTER, disabled=True)


def set_last_filters(route: Route, filters: Iterable[Message]) -> None:
    """Runs filters for a route in the place of `body_limit`, where the route can no longer change.
    None of them may wait. A filter of their own would change the listener and drain it."""
    set_action(route, BODY_FILTER, ExecuteFilterAction(filter_chain={"typed_config": filters}))


def body_counter(max_bytes: int) -> Message:
    """Builds the filter that counts a body while forwarding it, and aborts it with 413.

    Buffering the body instead can stall: Envoy stops reading while an earlier filter waits for a
    check, and may never resume.
    """
    # `xds-protos` has no class for this message.
    config = TypedStruct(type_url=_BODY_LIMIT, value=struct({"max_request_bytes": str(max_bytes)}))
    return extension(BODY_FILTER, config)


# ---- retries ------------------------------------------------------------------------------------


def retry_filter() -> http.HttpFilter:
    """Builds the filter that enables retries on connection reset for idempotent methods."""
    is_idempotent = header_predicate(":method", StringMatch(Match.REGEX, _METHODS), label="method")
    header = HeaderValueOption(
        header=HeaderValue(key=RETRY_HEADER, value="reset"),
        append_action=HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD,
    )
    mutations = late.Mutations(request_mutations=[HeaderMutation(append=header)])
    config = extension(
        "envoy.filters.http.header_mutation", late.HeaderMutation(mutations=mutations)
    )
    return matched_filter("repeating", skip_unless(is_idempotent), config)


# ---- local replies ------------------------------------------------------------------------------


def error_body(error: str, message: str, remedy: str) -> SubstitutionFormatString:
    """Builds the JSON body of the gateway's own error responses."""
    body = {"error": error, "message": message, "do": remedy}
    return SubstitutionFormatString(json_format=struct(body), content_type="application/json")


def _reply(
    flags: str,
    error: str,
    message: str,
    remedy: str = "retry after a short delay",
    status: int = 503,
    more: Iterable[AccessLogFilter] = (),
) -> http.ResponseMapper:
    """Builds a mapper for local replies with this status and one of these response flags. `more`
    adds conditions."""
    retry_after = HeaderValueOption(header=HeaderValue(key="retry-after", value="1"))
    same = ComparisonFilter(
        op=ComparisonFilter.EQ,
        value=RuntimeUInt32(default_value=status, runtime_key=f"kvstore.{error}"),
    )
    why = AccessLogFilter(response_flag_filter=ResponseFlagFilter(flags=flags.split()))
    has_status = AccessLogFilter(status_code_filter=StatusCodeFilter(comparison=same))
    return http.ResponseMapper(
        filter=AccessLogFilter(and_filter=AndFilter(filters=[why, has_status, *more])),
        headers_to_add=[] if status == _NOT_FOUND else [retry_after],
        body_format_override=error_body(error, message, remedy),
    )


def _reply_by_details(details: str, error: str, message: str, remedy: str) -> http.ResponseMapper:
    """Builds a mapper for the local replies of a filter that has set no response flag."""
    is_match = ExpressionFilter(expression=f'response.code_details == "{details}"')
    return http.ResponseMapper(
        filter=AccessLogFilter(
            extension_filter=ExtensionFilter(
                name="envoy.access_loggers.extension_filters.cel", typed_config=packed(is_match)
            )
        ),
        body_format_override=error_body(error, message, remedy),
    )


RATE_LIMITED_REPLY: Final = _reply_by_details(
    "local_rate_limited",
    "too_often",
    "rate limit exceeded for requests without an API key",
    "retry later, or send an API key",
)
REPLIES: Final = http.LocalReplyConfig(
    mappers=[
        # Responses from a CUSTOM authorizer are left unchanged.
        _reply(
            "UAEX",
            "not_counted",
            "the API key could not be verified: the kvstore cluster is unavailable",
            more=(NOT_CHECKED,),
        ),
        _reply("UH", "no_instance", "the service has no healthy instance"),
        _reply("UF UC LR UR", "no_answer", "the connection to the service failed or was reset"),
        _reply("UO", "too_busy", "the service has reached its limit of concurrent requests"),
        RATE_LIMITED_REPLY,
        _reply_by_details(
            "request_payload_too_large",
            "too_large",
            "the request body exceeds the size limit",
            "send a smaller request body",
        ),
        _reply("UT", "too_late", "the request to the service timed out", status=504),
        _reply("NR", *NO_ROUTE, status=_NOT_FOUND),
    ]
)

# ---- connection manager -------------------------------------------------------------------------

_RETRY_FILTER: Final = retry_filter()
_CERTIFICATE: Final = http.HttpConnectionManager.SetCurrentClientCertDetails(
    subject=boolean(True), dns=True, uri=True
)
"""The client certificate details forwarded in `x-forwarded-client-cert`."""


def gateway_manager(
    client: XdsClient, name: str, filters: Iterable[http.HttpFilter], options: Mapping[str, Message]
) -> Filter:
    """Builds a gateway's HTTP connection manager for the route configuration with this name."""
    settings = client.gateway
    assert settings is not None
    return manager(
        client,
        name,
        (policy_headers_filter(), *filters, _RETRY_FILTER),
        use_remote_address=boolean(True),
        xff_num_trusted_hops=settings.trusted_hops or 0,
        max_request_headers_kb=number(settings.headers_kib or HEADERS_KIB),
        strip_trailing_host_dot=True,
        early_header_mutation_extensions=[AT_GATEWAYS],
        local_reply_config=REPLIES,
        request_headers_timeout=duration(GATEWAY_HEADERS_MS),
        stream_idle_timeout=duration(GATEWAY_IDLE_MS),
        forward_client_cert_details=http.HttpConnectionManager.SANITIZE_SET,
        set_current_client_cert_details=_CERTIFICATE,
        **request_reports(client, name),
        **options,
    )
