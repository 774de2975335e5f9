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


class BadRequestError(Exception):
    """The client has sent malformed HTTP, so its connection or stream must end."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status

    def response(self) -> Response:
        """Returns the response that reports the error."""
        return text_response(f"{reason_of(self.status)}: {self}\n", self.status)


class RequestLine:
    """A parsed request line. Requests with the same bytes share it, and what it has decoded."""

    __slots__ = (
        "_first_values", "_query", "encoded_path", "endpoint", "is_http10", "method",
        "query_string", "target",
    )  # fmt: skip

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
        self._query: MultiDict[str] | None = None
        self._first_values: dict[str, str] | None = None
        self.endpoint: object = None
        """What an API's router has found for this line, so that it searches only once."""

    @property
    def query(self) -> MultiDict[str]:
        """The decoded parameters. Do not modify them."""
        if self._query is None:
            self._query = MultiDict(_parse_query(self.query_string))
        return self._query

    @property
    def first_values(self) -> dict[str, str]:
        """The first value of each parameter, which is quicker to build and to search than `query`.
        Do not modify it."""
        if self._first_values is None:
            self._first_values = {}
            for name, value in _parse_query(self.query_string):
                self._first_values.setdefault(name, value)
        return self._first_values


def _parse_query(text: str) -> list[tuple[str, str]]:
    pairs = []
    for parameter in text.split("&"):
        if parameter:
            name, _, value = parameter.partition("=")
            pairs.append((_unquoted(name), _unquoted(value)))
    return pairs


def _unquoted(text: str) -> str:
    return unquote_plus(text) if "%" in text or "+" in text else text
