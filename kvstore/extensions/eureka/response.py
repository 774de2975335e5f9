"""Builds Eureka-style responses. Clients use only the status code; error messages are for
operators."""

from __future__ import annotations

import json
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

from kvstore.errors import Code, EtcdError, is_over_quota, is_rate_limited
from kvstore.extensions.eureka.formats import JSON, OutputFormat
from kvstore.extensions.eureka.xmltext import text_xml
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.authentication import needs_login
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response

_AUTH_CHALLENGE: Final = MappingProxyType(
    {"WWW-Authenticate": 'Basic realm="kvstore", charset="UTF-8"'}
)
_PLAIN: Final = "text/plain; charset=utf-8"
NO_CONTENT: Final = HTTPStatus.NO_CONTENT
_STATUSES: Final = {
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.INTERNAL: HTTPStatus.INTERNAL_SERVER_ERROR,
}


class RawBodyError(ApiError):
    """An error whose message is the entire body instead of a field in Eureka's JSON error
    object."""

    def __init__(self, status: HTTPStatus, text: str, content_type: str = _PLAIN) -> None:
        super().__init__(status, text)
        self.content_type = content_type


def parse_error(output_format: OutputFormat, reason: str) -> ApiError:
    """Returns the error for a request body that is not a valid instance."""
    what = "cannot parse request body"
    if output_format is JSON:
        text = json.dumps({"error": what, "reason": reason})
    else:
        text = f"<error><message>{what}</message><reason>{text_xml(reason)}</reason></error>"
    return RawBodyError(HTTPStatus.BAD_REQUEST, text, output_format.content_type)


def to_api_error(error: EtcdError) -> ApiError:
    """Translates a store error into a Eureka API error.

    A 503 makes the client retry, on this member or another.
    """
    if needs_login(error):
        return ApiError(HTTPStatus.UNAUTHORIZED, error.message, _AUTH_CHALLENGE)
    if is_over_quota(error) or is_rate_limited(error):
        return ApiError(HTTPStatus.TOO_MANY_REQUESTS, error.explanation)
    return ApiError(_STATUSES.get(error.code, HTTPStatus.SERVICE_UNAVAILABLE), error.explanation)


def error_response(request: Request, api_error: ApiError, time: str) -> Response:
    """Builds an error response."""
    if isinstance(api_error, RawBodyError):
        text, content_type = api_error.text, api_error.content_type
    else:
        content_type = JSON.content_type
        fields = {
            "timestamp": time,
            "status": int(api_error.status),
            "error": HTTPStatus(api_error.status).phrase,
            "message": api_error.text,
            "path": request.line.target.partition("?")[0],
        }
        text = json.dumps({name: value for name, value in fields.items() if value != ""})
    return Response(
        status=api_error.status,
        body=text.encode("utf-8", "replace"),
        headers={**api_error.headers, "Content-Type": content_type},
    )


def empty(status: HTTPStatus = HTTPStatus.OK) -> Response:
    """Builds the empty response to a write."""
    return Response(status=status)


def respond(
    output_format: OutputFormat,
    body: bytes | bytearray,
    *,
    gzip: bool = False,
    status: int = HTTPStatus.OK,
) -> Response:
    """Builds a response with a body in the given format."""
    headers = {"Content-Type": output_format.content_type, "Vary": "Accept, Accept-Encoding"}
    if gzip:
        headers["Content-Encoding"] = "gzip"
    return Response(status=status, body=body, headers=headers)
