"""What an extension needs to serve an HTTP API. It imports aiohttp."""

from kvstore.base.network.origins import (
    LOCAL_NAME,
    READ_METHODS,
    address_of,
    is_cross_origin,
    name_of,
)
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
from kvstore.frontends.http.bodies import BodyTooLargeError, allow_anonymous, parse_body, read_body
from kvstore.frontends.http.context import ServerContext
from kvstore.frontends.http.fast_path import (
    SharedWait,
    TracingMiddleware,
    exchange_of,
    offer,
    offer_callback,
)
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
from kvstore.frontends.http.messages import (
    WriteChunk,
    channel_of,
    exempt_from_slow_log,
    make_response,
    start_stream,
)
from kvstore.frontends.http.replays import Barrier, Render
from kvstore.frontends.http.server import PORT, HttpServer

__all__ = (
    "Access",
    "AuthenticatedApi",
    "AuthenticatedRequest",
    "Barrier",
    "BodyTooLargeError",
    "HttpAuthenticator",
    "HttpServer",
    "LOCAL_NAME",
    "LoginCache",
    "PORT",
    "READ_METHODS",
    "Render",
    "Route",
    "ServerContext",
    "SharedWait",
    "TOKEN_ERRORS",
    "TracingMiddleware",
    "WriteChunk",
    "accepted_types",
    "accepts_gzip",
    "address_of",
    "allow_anonymous",
    "application_of",
    "channel_of",
    "content_type",
    "exchange_of",
    "exempt_from_slow_log",
    "header_list",
    "is_cross_origin",
    "is_json",
    "make_response",
    "name_of",
    "needs_login",
    "offer",
    "offer_callback",
    "parse_body",
    "parse_unsigned",
    "quality_of",
    "read_body",
    "rule_out_disconnect",
    "start_stream",
)
