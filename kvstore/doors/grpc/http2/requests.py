"""Validates a request's header list and resolves it to a method or an error response."""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from kvstore.doors.grpc.call import Method
from kvstore.doors.grpc.http2 import limits
from kvstore.doors.grpc.http2.compression import ENCODINGS, IDENTITY
from kvstore.doors.grpc.http2.headers import Field
from kvstore.doors.grpc.http2.http1 import OF_ONE_HOP, http1_head
from kvstore.doors.grpc.http2.responses import ACCEPT_ENCODING, refusal
from kvstore.errors import Code

__all__ = (
    "MALFORMED",
    "PLAIN",
    "Opening",
    "Request",
    "RequestReader",
    "parse_timeout",
    "trailers_are_sound",
)

_NAME: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_BAD_VALUE: Final = re.compile(rb"[\x00\r\n]")
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS_S: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}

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

    __slots__ = ("content_length", "encoding", "head", "metadata", "method", "refusal")

    def __init__(
        self,
        method: Method | None,
        *,
        metadata: Mapping[str, str | bytes] = MappingProxyType({}),
        content_length: int = -1,
        encoding: int = IDENTITY,
        refusal: bytes = b"",
        head: bytes = b"",
    ) -> None:
        self.method = method
        """The method to call, or None if the request is rejected."""
        self.head = head
        """The HTTP/1 encoding of a `PLAIN` request's headers."""
        self.metadata = metadata
        self.content_length = content_length
        """The declared content length, or -1 if there is none."""
        self.encoding = encoding
        """The encoding of compressed messages: a value of `compression.ENCODINGS`."""
        self.refusal = refusal
        """The response header block for a rejected request. Empty for a malformed request, which
        causes a stream error."""


Opening = tuple[Request, float | None]
"""(request, seconds until its deadline or None)"""

MALFORMED: Final = Request(None)
PLAIN: Final = Method("/http/plain")
"""Placeholder method for non-gRPC requests, used when the server has an HTTP/1 handler."""


def parse_timeout(value: bytes) -> float | None:
    """Returns a `grpc-timeout` value in seconds, or None if it is invalid."""
    match = _TIMEOUT.fullmatch(value)
    return int(match[1]) * _UNITS_S[match[2]] if match else None


def trailers_are_sound(fields: tuple[Field, ...]) -> bool:
    """Returns whether the fields are valid trailers: well-formed, with no pseudo-headers or
    hop-by-hop headers."""
    return all(_is_sound(name, value) for name, value in fields)


def _is_sound(name: bytes, value: bytes) -> bool:
    return (
        _NAME.fullmatch(name) is not None
        and _BAD_VALUE.search(value) is None
        and name not in OF_ONE_HOP
        and (name != b"te" or value == b"trailers")
    )


class RequestReader:
    """Parses header lists and caches the results, because clients send the same headers repeatedly.

    If `serves_plain` is true, non-gRPC requests resolve to `PLAIN` instead of being rejected.
    """

    def __init__(
        self,
        find: Callable[[str], Method | None],
        knows_service: Callable[[str], bool],
        serves_plain: bool = False,
    ) -> None:
        self._serves_plain = serves_plain
        self._find = find
        self._knows_service = knows_service
        self._known: dict[tuple[Field, ...], Request] = {}

    def read(self, fields: tuple[Field, ...] | None) -> Opening:
        """Returns the request and its timeout. `fields` is None if the header list was too
        large."""
        if fields is None:
            text = f"grpc: received header list larger than max ({limits.HEADER_LIST_BYTES} bytes)"
            return Request(None, refusal=refusal(Code.RESOURCE_EXHAUSTED, text)), None
        timeout_s: float | None = None
        for position, (name, value) in enumerate(fields):
            if name == b"grpc-timeout":
                timeout_s = parse_timeout(value)
                if timeout_s is None:
                    whole = self._interpret(fields)
                    if whole.method is PLAIN:
                        return whole, None
                    return _refused(Code.INTERNAL, f"malformed grpc-timeout: {_shown(value)}"), None
                fields = fields[:position] + fields[position + 1 :]
                break
        request = self._known.get(fields)
        if request is None:
            request = self._interpret(fields)
            if sum(len(name) + len(value) for name, value in fields) <= limits.REQUEST_CACHE_BYTES:
                if len(self._known) >= limits.REQUEST_CACHE_ENTRIES:
                    self._known.clear()
                self._known[fields] = request
        return request, timeout_s

    def _interpret(self, fields: tuple[Field, ...]) -> Request:
        pseudo: dict[bytes, bytes] = {}
        plain: dict[bytes, bytes] = {}
        for name, value in fields:
            if name[:1] == b":":
                if plain or name in pseudo or name not in _PSEUDO or _BAD_VALUE.search(value):
                    return MALFORMED
                pseudo[name] = value
            elif not _is_sound(name, value):
                return MALFORMED
            else:
                plain[name] = value
        length = plain.get(b"content-length", b"")
        if (length and not (length.isdigit() and len(length) < 16)) or not (
            pseudo.get(b":method") and pseudo.get(b":scheme") and pseudo.get(b":path")
        ):
            return MALFORMED
        if self._serves_plain and not self._is_for_grpc(pseudo, plain):
            return Request(PLAIN, head=http1_head(fields))
        refused = self._refuse(pseudo, plain)
        if refused is not None:
            return refused
        path = pseudo[b":path"].decode("latin-1")
        method = self._find(path)
        if method is None:
            return self._unknown(path)
        return Request(
            method,
            metadata=_metadata(plain),
            content_length=int(length) if length else -1,
            encoding=ENCODINGS[plain.get(b"grpc-encoding", b"identity")],
        )

    def _is_for_grpc(self, pseudo: dict[bytes, bytes], plain: dict[bytes, bytes]) -> bool:
        """Returns whether the content type or path indicates gRPC, even if the request is otherwise
        invalid."""
        kind = plain.get(b"content-type", b"")
        return kind.startswith(_GRPC) or self._find(pseudo[b":path"].decode("latin-1")) is not None

    def _refuse(self, pseudo: dict[bytes, bytes], plain: dict[bytes, bytes]) -> Request | None:
        """Returns a rejection if the request is valid HTTP/2 but not a supported gRPC call."""
        method = pseudo[b":method"]
        if method != b"POST":
            text = f"received a HEADERS frame with :method {_shown(method)} which should be POST"
            return _refused(Code.INTERNAL, text, 405)
        kind = plain.get(b"content-type", b"")
        if not kind.startswith(_GRPC) or kind[len(_GRPC) :][:1] not in (b"", b"+", b";"):
            text = f"invalid gRPC request content-type {_shown(kind)}"
            return _refused(Code.INVALID_ARGUMENT, text, 415)
        encoding = plain.get(b"grpc-encoding", b"identity")
        if encoding not in ENCODINGS:
            text = f"grpc: Decompressor is not installed for grpc-encoding {_shown(encoding)}"
            return _refused(Code.UNIMPLEMENTED, text, extra=(ACCEPT_ENCODING,))
        return None

    def _unknown(self, path: str) -> Request:
        """Returns the rejection for an unknown method or service, worded as in grpc-go."""
        service, slash, name = path[1:].rpartition("/")
        if path[:1] != "/" or not slash:
            text = f"malformed method name: {_shown(path.encode('latin-1'))}"
        elif self._knows_service(service):
            text = f"unknown method {name} for service {service}"
        else:
            text = f"unknown service {service}"
        return _refused(Code.UNIMPLEMENTED, text)


def _refused(
    code: Code, text: str, http_status: int = 200, extra: tuple[Field, ...] = ()
) -> Request:
    return Request(None, refusal=refusal(code, text, http_status, extra))


def _shown(value: bytes) -> str:
    text = value[:100].decode("latin-1")
    return f'"{text}"'


def _metadata(plain: dict[bytes, bytes]) -> Mapping[str, str | bytes]:
    """Returns the application metadata. `-bin` values that are not valid base64 are omitted."""
    metadata: dict[str, str | bytes] = {}
    for name, value in plain.items():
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
