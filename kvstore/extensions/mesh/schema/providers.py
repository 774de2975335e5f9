"""Schema of `extensionProviders`, which defines external authorization services."""

from __future__ import annotations

from typing import Final

from kvstore.base.strict_yaml import SourceNode
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.names import Host, parse_host
from kvstore.extensions.mesh.schema.access import pattern, port_number
from kvstore.extensions.mesh.schema.fields import Field, ListOf, MapOf, Message, Reader, Scalar
from kvstore.extensions.mesh.schema.formats import check_format
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    FLAG,
    TEXT,
    header_name,
    label,
    number,
    one_line,
)
from kvstore.extensions.mesh.settings import Authorizer, HttpAuthorizer, Provider, RequestBody
from kvstore.model.names import check_label

_STATUSES: Final = frozenset((*range(400, 418), *range(421, 425), 426, 428, 429, 431)) | frozenset(
    (*range(500, 509), 510, 511)
)
"""The error statuses that Envoy accepts."""
_TELEMETRY_IGNORED: Final = "configure logs, traces and metrics with agent flags"


def _service(node: SourceNode, reader: Reader) -> Host:
    """Parses `ext-authz.shop`, or Istio's form `shop/ext-authz.example.com`."""
    namespace, slash, name = node.text().rpartition("/")
    scope = reader.scope
    if slash:
        scope = scope._replace(namespace=check_label(namespace, "namespace"))
    host = parse_host(name, scope)
    if host.is_pattern:
        raise ValueError("must be a single host, not a wildcard")
    if host.service and name.strip(".").count(".") == 1:
        reader.guessed.add(name.lower().strip("."))
    return host


def _status(node: SourceNode, _reader: Reader) -> int:
    text = node.text()
    found = int(text) if text.isascii() and text.isdigit() and len(text) == 3 else 0
    if found not in _STATUSES:
        raise ValueError(f"{text:.20} is not an HTTP error status, such as 403 or 503")
    return found


def _header(node: SourceNode, _reader: Reader) -> StringMatch:
    found = pattern(header_name(node.text()))
    if found.how is Match.PRESENT:
        raise ValueError("* alone is not allowed; use a prefix, such as x-*")
    return found


def _path(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    if not text.startswith("/") or "?" in text or "#" in text:
        raise ValueError(
            f"invalid path {text:.80}: must start with a slash and have no query or fragment"
        )
    return text


_BODY: Final = Message(
    "RequestBody",
    "",
    RequestBody,
    (
        Field("maxRequestBytes", number(1), "size limit; larger bodies get 413", required=True),
        Field("allowPartialMessage", FLAG, "truncate instead of 413"),
        Field("packAsBytes", FLAG, "gRPC only: send raw bytes"),
    ),
)
_PORT: Final = Scalar(
    "port number",
    lambda node, _: port_number(node.text()),
    lambda node: port_number(node.text()),
)
_COMMON: Final = (
    Field(
        "service",
        Scalar("host", _service),
        "a service (`ext-authz.shop`) or ServiceEntry host; uses mutual TLS where possible",
        required=True,
    ),
    Field("port", _PORT, "service port", required=True),
    Field("timeout", DURATION, "check timeout; default 10m"),
    Field("failOpen", FLAG, "allow requests if the check fails, instead of denying them"),
    Field(
        "statusOnError",
        Scalar("HTTP status", _status),
        "status if the check fails; default 403",
    ),
    Field("clearRouteCache", FLAG, "at gateways, added headers may change the route"),
    Field("includeRequestBodyInCheck", _BODY, "send the request body too"),
)


def _headers(name: str, text: str, old: str = "") -> Field:
    return Field(
        name,
        ListOf(Scalar("header", _header)),
        text,
        old and _CHECK_HEADERS_ATTRIBUTE,
        replaced_by=old,
    )


_CHECK_HEADERS_ATTRIBUTE: Final = "include_request_headers_in_check"
_GRPC_PROVIDER: Final = Message(
    "EnvoyExternalAuthorizationGrpcProvider",
    "Calls `envoy.service.auth.v3.Authorization/Check`.",
    Authorizer,
    _COMMON,
)
_HTTP_PROVIDER: Final = Message(
    "EnvoyExternalAuthorizationHttpProvider",
    "Receives the request without its body. 200 allows it; any other response goes to the client. "
    "Header patterns: `x-user`, `x-*`, `*-id`.",
    HttpAuthorizer,
    (
        *_COMMON,
        Field("pathPrefix", Scalar("path", _path), "prepended to the path"),
        _headers("includeRequestHeadersInCheck", "request headers to send"),
        _headers("includeHeadersInCheck", "", "includeRequestHeadersInCheck"),
        Field(
            "includeAdditionalHeadersInCheck",
            MapOf(
                Scalar("string", lambda node, _: check_format(node.text())), header_name, "header"
            ),
            "headers added to every check",
        ),
        _headers("headersToUpstreamOnAllow", "response headers to forward upstream"),
        _headers("headersToDownstreamOnAllow", "response headers to return to the client"),
        _headers("headersToDownstreamOnDeny", "the same on denial; default: all"),
    ),
    exclusive=(("includeRequestHeadersInCheck", "includeHeadersInCheck"),),
)
PROVIDERS: Final = ListOf(
    Message(
        "ExtensionProvider",
        "",
        Provider,
        (
            Field(
                "name",
                label("provider"),
                "referenced by an AuthorizationPolicy's `provider`",
                required=True,
            ),
            Field("envoyExtAuthzGrpc", _GRPC_PROVIDER, "gRPC external authorizer"),
            Field("envoyExtAuthzHttp", _HTTP_PROVIDER, "HTTP external authorizer"),
            *(
                Field(name, TEXT, "", ignored=_TELEMETRY_IGNORED)
                for name in (
                    *("zipkin", "lightstep", "datadog", "stackdriver", "opencensus", "skywalking"),
                    *("opentelemetry", "prometheus", "envoyFileAccessLog", "envoyHttpAls"),
                    *("envoyTcpAls", "envoyOtelAls", "sds"),
                )
            ),
        ),
        exclusive=(("envoyExtAuthzGrpc", "envoyExtAuthzHttp"),),
    )
)
