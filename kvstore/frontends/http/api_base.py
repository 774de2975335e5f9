"""The error type and the response helpers of the HTTP APIs."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from kvstore.frontends.http.response import NO_HEADERS, Response, header_lines, text_response

_PLAIN_HEADERS: Final = {"X-Content-Type-Options": "nosniff"}
_JSON_LINES: Final = header_lines({"Content-Type": "application/json; charset=utf-8"})


class ApiError(Exception):
    """A rejected request, with an HTTP status and a human-readable message."""

    def __init__(
        self, status: int, text: str = "", headers: Mapping[str, str] = NO_HEADERS
    ) -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.headers = headers


def plain_text(status: HTTPStatus, text: str) -> Response:
    """Returns a text/plain response with MIME sniffing disabled."""
    return text_response(text, status, _PLAIN_HEADERS)


def json_response(text: str, status: int = HTTPStatus.OK) -> Response:
    """Returns a response with serialized JSON."""
    return Response(text.encode(), status, lines=_JSON_LINES)


def gzip_body(body: bytes | bytearray) -> bytes:
    """Compresses a response body with gzip, favoring speed over size."""
    return zlib.compress(body, 1, wbits=31)
