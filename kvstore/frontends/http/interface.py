"""What an extension needs to serve an HTTP API."""

from kvstore.base.network.origins import (
    LOCAL_NAME,
    READ_METHODS,
    address_of,
    is_cross_origin,
    name_of,
)
from kvstore.frontends.http.application import Application, Handler, Middleware, TracingMiddleware
from kvstore.frontends.http.authenticated_api import (
    Access,
    AuthenticatedApi,
    AuthenticatedRequest,
    Route,
    application_of,
)
from kvstore.frontends.http.authentication import (
    TOKEN_ERRORS,
    HttpAuthenticator,
    LoginCache,
    needs_login,
)
from kvstore.frontends.http.bodies import (
    PARSE_INLINE_BYTES,
    BodyTooLargeError,
    allow_anonymous,
    parse_body,
    read_body,
)
from kvstore.frontends.http.context import ServerContext
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.headers import (
    accepted_types,
    accepts_gzip,
    content_type,
    header_list,
    is_json,
    parse_unsigned,
    quality_of,
)
from kvstore.frontends.http.request import Request, WriteChunk
from kvstore.frontends.http.response import (
    NO_HEADERS,
    Dependencies,
    ReadBarrier,
    Response,
    header_lines,
    status_response,
    text_response,
)
from kvstore.frontends.http.router import not_found
from kvstore.frontends.http.server import HttpServer
from kvstore.frontends.http.wait import Subscribe, Unsubscribe, Wait, WaitEnd, Wake

__all__ = (
    "Access",
    "Application",
    "AuthenticatedApi",
    "AuthenticatedRequest",
    "BodyTooLargeError",
    "Dependencies",
    "Handler",
    "HttpAuthenticator",
    "HttpServer",
    "LOCAL_NAME",
    "LoginCache",
    "Middleware",
    "NO_HEADERS",
    "PARSE_INLINE_BYTES",
    "READ_METHODS",
    "ReadBarrier",
    "Request",
    "Response",
    "Route",
    "ServerContext",
    "Subscribe",
    "TOKEN_ERRORS",
    "TracingMiddleware",
    "Unsubscribe",
    "Wait",
    "WaitEnd",
    "Wake",
    "WriteChunk",
    "accepted_types",
    "accepts_gzip",
    "address_of",
    "allow_anonymous",
    "application_of",
    "content_type",
    "header_lines",
    "header_list",
    "is_cross_origin",
    "is_json",
    "name_of",
    "needs_login",
    "not_found",
    "parse_body",
    "parse_unsigned",
    "quality_of",
    "read_body",
    "rule_out_disconnect",
    "status_response",
    "text_response",
)
