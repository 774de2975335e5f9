"""Validates a request's header list and resolves it to a method or an error response."""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from kvstore.errors import Code
from kvstore.frontends.grpc.call import Method
from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.compression import ENCODINGS, IDENTITY
from kvstore.frontends.grpc.http2.headers import Field
from kvstore.frontends.grpc.http2.responses import ACCEPT_ENCODING, trailers_only

_NAME: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_BAD_VALUE: Final = re.compile(rb"[\x00\r\n]")
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS_S: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_MILLISECONDS_MAX: Final = 99_999_999
"""A `grpc-timeout` value has at most eight digits."""

HOP_BY_HOP: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
"""Hop-by-hop headers, which HTTP/2 forbids."""
_PSEUDO: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_NOT_METADATA: Final = frozenset(
    (
        b"te",
        b"content-type",
        b"content-length",
        b"grpc-timeout",
        b"grpc-encoding",
        b"grpc-accept-encoding",
        b"grpc-message-type",
        b"grpc-status",
        b"grpc-message",
    )
)
_GRPC: Final = b"application/grpc"


class Request:
    """Parsed request headers, without the deadline. Calls with identical headers share one
    instance."""

    __slots__ = (
        "content_length",
        "encoding",
        "fields",
        "metadata",
        "method",
        "rejection",
        "unshared_bytes",
    )

    def __init__(
        self,
        method: Method | None,
        *,
        metadata: Mapping[str, str | bytes] = MappingProxyType({}),
        content_length: int = -1,
        encoding: int = IDENTITY,
        rejection: bytes = b"",
        fields: tuple[Field, ...] = (),
    ) -> None:
        self.method = method
        """The method to call, or None if the request is rejected."""
        self.fields = fields
        """The headers of a `NON_GRPC` request."""
        self.metadata = metadata
        self.content_length = content_length
        """The declared content length, or -1 if there is none."""
        self.encoding = encoding
        """The encoding of compressed messages: a value of `compression.ENCODINGS`."""
        self.rejection = rejection
        """The response header block for a rejected request. Empty for a malformed request, which
        causes a stream error."""
        self.unshared_bytes = 0
        """The memory of headers that are too large for calls to share them."""


RequestAndTimeout = tuple[Request, float | None]
"""(request, seconds until its deadline or None)"""

MALFORMED: Final = Request(None)
NON_GRPC: Final = Method("/http/plain")
"""Placeholder method for non-gRPC requests, used if the port has an HTTP server."""


def parse_timeout(value: bytes) -> float | None:
    """Returns a `grpc-timeout` value in seconds, or None if it is invalid."""
    match = _TIMEOUT.fullmatch(value)
    return int(match[1]) * _UNITS_S[match[2]] if match else None


def format_timeout(timeout_s: float) -> bytes:
    """Returns the `grpc-timeout` value for a timeout."""
    milliseconds = int(timeout_s * 1000)
    if milliseconds <= _MILLISECONDS_MAX:
        return b"%dm" % milliseconds
    return b"%dS" % min(int(timeout_s), _MILLISECONDS_MAX)


def trailers_are_valid(fields: tuple[Field, ...]) -> bool:
    """Returns whether the fields are valid trailers: well-formed, with no pseudo-headers or
    hop-by-hop headers."""
    return all(_is_valid_field(name, value) for name, value in fields)


def _is_valid_field(name: bytes, value: bytes) -> bool:
    return (
        _NAME.fullmatch(name) is not None
        and _BAD_VALUE.search(value) is None
        and name not in HOP_BY_HOP
        and (name != b"te" or value == b"trailers")
    )


class RequestReader:
    """Parses header lists and caches the results, because clients send the same headers repeatedly.

    If `serves_http` is true, non-gRPC requests resolve to `NON_GRPC` instead of being rejected.
    """

    def __init__(
        self,
        find: Callable[[str], Method | None],
        has_service: Callable[[str], bool],
        serves_http: bool = False,
    ) -> None:
        self._serves_http = serves_http
        self._find = find
        self._has_service = has_service
        self._cache: dict[tuple[Field, ...], Request] = {}

    def read(self, fields: tuple[Field, ...] | None) -> RequestAndTimeout:
        """Returns the request and its timeout. `fields` is None if the header list was too
        large."""
        if fields is None:
            text = f"grpc: received header list larger than max ({limits.HEADER_LIST_BYTES} bytes)"
            return Request(None, rejection=trailers_only(Code.RESOURCE_EXHAUSTED, text)), None
        timeout_s: float | None = None
        for position, (name, value) in enumerate(fields):
            if name == b"grpc-timeout":
                timeout_s = parse_timeout(value)
                if timeout_s is None:
                    parsed = self._interpret(fields)
                    if parsed.method is NON_GRPC:
                        return parsed, None
                    return _rejected(
                        Code.INTERNAL, f"malformed grpc-timeout: {_quoted(value)}"
                    ), None
                fields = fields[:position] + fields[position + 1 :]
                break
        request = self._cache.get(fields)
        if request is None:
            request = self._interpret(fields)
            size = sum(len(name) + len(value) for name, value in fields)
            if size <= limits.REQUEST_CACHE_BYTES:
                if len(self._cache) >= limits.REQUEST_CACHE_ENTRIES:
                    self._cache.clear()
                self._cache[fields] = request
            elif request.method is not None:
                request.unshared_bytes = size + len(fields) * limits.HEADER_FIELD_BYTES
        return request, timeout_s

    def _interpret(self, fields: tuple[Field, ...]) -> Request:
        pseudo: dict[bytes, bytes] = {}
        regular: dict[bytes, bytes] = {}
        for name, value in fields:
            if name[:1] == b":":
                if regular or name in pseudo or name not in _PSEUDO or _BAD_VALUE.search(value):
                    return MALFORMED
                pseudo[name] = value
            elif not _is_valid_field(name, value):
                return MALFORMED
            else:
                regular[name] = value
        length = regular.get(b"content-length", b"")
        if (length and not (length.isdigit() and len(length) < 16)) or not (
            pseudo.get(b":method") and pseudo.get(b":scheme") and pseudo.get(b":path")
        ):
            return MALFORMED
        content_length = int(length) if length else -1
        if self._serves_http and not self._is_for_grpc(pseudo, regular):
            return Request(NON_GRPC, content_length=content_length, fields=fields)
        rejected = self._check_grpc(pseudo, regular)
        if rejected is not None:
            return rejected
        path = pseudo[b":path"].decode("latin-1")
        method = self._find(path)
        if method is None:
            return self._unknown(path)
        return Request(
            method,
            metadata=_metadata(regular),
            content_length=content_length,
            encoding=ENCODINGS[regular.get(b"grpc-encoding", b"identity")],
        )

    def _is_for_grpc(self, pseudo: dict[bytes, bytes], regular: dict[bytes, bytes]) -> bool:
        """Returns whether the content type or path indicates gRPC, even if the request is otherwise
        invalid."""
        kind = regular.get(b"content-type", b"")
        return kind.startswith(_GRPC) or self._find(pseudo[b":path"].decode("latin-1")) is not None

    def _check_grpc(
        self, pseudo: dict[bytes, bytes], regular: dict[bytes, bytes]
    ) -> Request | None:
        """Returns a rejection if the request is valid HTTP/2 but not a supported gRPC call."""
        method = pseudo[b":method"]
        if method != b"POST":
            text = f"received a HEADERS frame with :method {_quoted(method)} which should be POST"
            return _rejected(Code.INTERNAL, text, 405)
        kind = regular.get(b"content-type", b"")
        if not kind.startswith(_GRPC) or kind[len(_GRPC) :][:1] not in (b"", b"+", b";"):
            text = f"invalid gRPC request content-type {_quoted(kind)}"
            return _rejected(Code.INVALID_ARGUMENT, text, 415)
        encoding = regular.get(b"grpc-encoding", b"identity")
        if encoding not in ENCODINGS:
            text = f"grpc: Decompressor is not installed for grpc-encoding {_quoted(encoding)}"
            return _rejected(Code.UNIMPLEMENTED, text, extra=(ACCEPT_ENCODING,))
        return None

    def _unknown(self, path: str) -> Request:
        """Returns the rejection for an unknown method or service, worded as in grpc-go."""
        service, slash, name = path[1:].rpartition("/")
        if path[:1] != "/" or not slash:
            text = f"malformed method name: {_quoted(path.encode('latin-1'))}"
        elif self._has_service(service):
            text = f"unknown method {name} for service {service}"
        else:
            text = f"unknown service {service}"
        return _rejected(Code.UNIMPLEMENTED, text)


def _rejected(
    code: Code, text: str, http_status: int = 200, extra: tuple[Field, ...] = ()
) -> Request:
    return Request(None, rejection=trailers_only(code, text, http_status, extra))


def _quoted(value: bytes) -> str:
    text = value[:100].decode("latin-1")
    return f'"{text}"'


def _metadata(regular: dict[bytes, bytes]) -> Mapping[str, str | bytes]:
    """Returns the application metadata. `-bin` values that are not valid base64 are omitted."""
    metadata: dict[str, str | bytes] = {}
    for name, value in regular.items():
        if name in _NOT_METADATA:
            continue
        if name.endswith(b"-bin"):
            # Repeated values may be joined with commas. The last one wins.
            encoded = value.rpartition(b",")[2].strip()
            try:
                decoded = base64.b64decode(encoded + b"=" * (-len(encoded) % 4), validate=True)
            except binascii.Error:
                continue
            metadata[name.decode()] = decoded
        else:
            metadata[name.decode()] = value.decode("latin-1")
    return MappingProxyType(metadata)
