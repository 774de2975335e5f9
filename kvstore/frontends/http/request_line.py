"""A request's method, target and version, and the limits that both HTTP versions put on a head."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote, unquote_plus

from multidict import MultiDict

from kvstore.frontends.http.response import Response, reason_of, text_response

LINE_BYTES_MAX: Final = 8 * 1024 + 64
"""Maximum size of a request line or a `:path`, or of a line between the chunks of a body."""
HEADERS_MAX: Final = 128
METHOD_SYNTAX: Final = r"[!#-'*+.^-`|~0-9A-Za-z-]{1,32}"
TARGET_SYNTAX: Final = r"(?:[A-Za-z]+://[^/?#\0- ]+|(?=[/*]))([^\0- \x7f]*)"
"""Its group is the path with the query."""
_NO_QUERY: Final[MultiDict[str]] = MultiDict()


class BadRequestError(Exception):
    """The client has sent malformed HTTP, so its connection or stream must end."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status

    def response(self) -> Response:
        """Returns the response that reports the error."""
        return text_response(f"{reason_of(self.status)}: {self}\n", self.status)


class RequestLine:
    """A parsed request line. Requests with the same bytes share it, so do not modify it."""

    __slots__ = ("encoded_path", "is_http10", "method", "query", "query_string", "target")

    def __init__(self, method: str, target: str, is_http10: bool = False) -> None:
        """`target` is the path with its query, decoded as Latin-1."""
        if not target.isascii():  # curl sends such bytes as they are
            target = quote(target, bytes(range(128)), "latin-1")
        self.method = method
        self.target = target or "/"
        self.is_http10 = is_http10
        path, _, query = self.target.partition("#")[0].partition("?")
        self.encoded_path = path
        self.query_string = query
        self.query = _parse_query(query) if query else _NO_QUERY


def _parse_query(text: str) -> MultiDict[str]:
    parts = [each.partition("=") for each in text.split("&") if each]
    pairs = [(name, value) for name, _, value in parts]
    if "%" in text or "+" in text:
        pairs = [(unquote_plus(name), unquote_plus(value)) for name, value in pairs]
    return MultiDict(pairs)
