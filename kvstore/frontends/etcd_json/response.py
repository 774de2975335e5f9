"""Maps call results to HTTP statuses, headers and JSON errors."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus

from aiohttp import web

from kvstore.errors import Code, EtcdError

__all__ = ("OK_HEADERS", "TYPE_HEADERS", "error_text", "error_response", "stream_error_response")

TYPE_HEADERS: Mapping[str, str] = {"Content-Type": "application/json"}
OK_HEADERS: Mapping[str, str] = {
    **TYPE_HEADERS,
    "Grpc-Metadata-Content-Type": "application/grpc",
}

_CLIENT_CLOSED_REQUEST = 499
_STATUS: Mapping[Code, int] = {
    Code.OK: HTTPStatus.OK,
    Code.CANCELLED: _CLIENT_CLOSED_REQUEST,
    Code.UNKNOWN: HTTPStatus.INTERNAL_SERVER_ERROR,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    Code.ABORTED: HTTPStatus.CONFLICT,
    Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.INTERNAL: HTTPStatus.INTERNAL_SERVER_ERROR,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.DATA_LOSS: HTTPStatus.INTERNAL_SERVER_ERROR,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


def error_text(error: EtcdError) -> str:
    """Returns the error as a JSON object."""
    fields = {"code": int(error.code), "message": error.message}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))


def error_response(error: EtcdError) -> web.Response:
    """Returns the response for a failed unary call."""
    return _response(error, error_text(error))


def stream_error_response(error: EtcdError) -> web.Response:
    """Returns the response for a stream that failed before sending anything."""
    return _response(error, f'{{"error":{error_text(error)}}}\n')


def _response(error: EtcdError, text: str) -> web.Response:
    headers = dict(TYPE_HEADERS)
    if error.code is Code.UNAUTHENTICATED:
        headers["WWW-Authenticate"] = error.message
    return web.Response(status=_STATUS[error.code], headers=headers, body=text.encode())
