"""Reads request bodies within the limits shared by all front ends.

A body is decompressed only on demand, and a large one is read only from an authenticated client. It
is charged to the member's account in `kvstore.base.memory` while it is being received, and
again while a large body is parsed. Errors are raised as EtcdError, which each front end converts to
its own format.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from kvstore.base.memory import CLIENT, MEMORY, SMALL_BYTES, Reservation
from kvstore.base.network.read_timeout import READ_TIMEOUT_S, read_timeout_s
from kvstore.errors import Code, EtcdError
from kvstore.frontends.http.headers import header_list
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.request_line import BadRequestError

PARSE_INLINE_BYTES: Final = 32 * 1024
"""Larger bodies are parsed in a thread, because they may contain very many small values."""
VALUES_MAX: Final = 100_000
"""Maximum values per body. More would hold the GIL for too long, even in a thread."""
VALUES_PER_OBJECT: Final = 32
"""Additional values allowed per object if the parser lets other threads run after each object."""
VALUE_BYTES: Final = 64
"""Approximate memory use of a parsed value, which can take as few as two bytes of text."""
_SLICE_BYTES: Final = 256 * 1024
"""Bytes decompressed or scanned per event loop iteration."""
_VALUE_DELIMITERS: Final = (b",", b":", b"[", b"{")
"""Every JSON value is preceded by one of these characters."""
_ENCODINGS: Final = ("gzip", "x-gzip", "deflate")

BODY_TIMEOUT: Final = EtcdError(
    Code.DEADLINE_EXCEEDED,
    f"http: request body not received within {READ_TIMEOUT_S:g} s",
)
UNSUPPORTED_ENCODING: Final = "http: unsupported Content-Encoding"
"""The start of the error message that gets status 415."""
_TRUNCATED: Final = EtcdError(Code.INVALID_ARGUMENT, "http: request body is truncated or corrupt")
_DISCARDED: Final = EtcdError(
    Code.UNAVAILABLE, "http: permissions changed while the request body was being received; retry"
)
_TOO_MANY_VALUES: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    f"http: request body has more than {VALUES_MAX} values; split it into smaller requests",
)


class BodyTooLargeError(Exception):
    """The body exceeds the front end's size limit."""

    def __init__(self, size: int, max_bytes: int) -> None:
        super().__init__(f"{size} bytes exceeds the limit of {max_bytes}")
        self.size = size
        self.max_bytes = max_bytes


def allow_anonymous() -> None:
    """A no-op authentication check, for endpoints that accept anonymous bodies."""


async def discard_body(request: Request, timeout_s: float) -> bool:
    """Discards the rest of a body. Returns whether it ended in time."""
    try:
        async with asyncio.timeout(timeout_s):
            while await request.content.readany():
                pass
    except TimeoutError, BadRequestError:
        return False
    return True


async def body_chunks(request: Request) -> AsyncIterator[bytes]:
    """Yields the body in chunks as it is received, decompressing it if necessary."""
    content = request.content
    encoding = header_list(request.headers, "Content-Encoding")
    if encoding not in ("", "identity", *_ENCODINGS):
        raise EtcdError(
            Code.INVALID_ARGUMENT,
            f"{UNSUPPORTED_ENCODING} {encoding:.20}; use gzip or no compression",
        )
    decompressor = None
    try:
        while data := await content.readany():
            if encoding not in _ENCODINGS:
                yield data
                continue
            while data:
                if decompressor is None or decompressor.eof:  # gzip data is a series of members
                    decompressor = zlib.decompressobj(zlib.MAX_WBITS | 32)  # gzip or zlib
                yield decompressor.decompress(data, _SLICE_BYTES)
                data = decompressor.unused_data or decompressor.unconsumed_tail
                await asyncio.sleep(0)
        if decompressor is not None:
            yield decompressor.flush()
            if not decompressor.eof:
                raise _TRUNCATED
    except BadRequestError, ConnectionError, zlib.error:
        raise _TRUNCATED from None


async def read_body(request: Request, max_bytes: int, authenticate: Callable[[], None]) -> bytes:
    """Returns the complete body. Raises EtcdError, or BodyTooLargeError if it exceeds `max_bytes`
    bytes.

    `authenticate` must raise if the client is not authenticated. It is called before a large body
    is read. The body stays with the request, which may be handled again after a denial.
    """
    body = request.body
    if body is None:
        body = request.buffered_body(min(max_bytes, SMALL_BYTES))
    if body is None:
        if request.is_body_consumed:
            raise _DISCARDED
        body = request.body = await _receive_body(request, max_bytes, authenticate)
    return body


async def _receive_body(
    request: Request, max_bytes: int, authenticate: Callable[[], None]
) -> bytes:
    length = request.content_length or 0
    if length > SMALL_BYTES:
        authenticate()
    if length > max_bytes:
        raise BodyTooLargeError(length, max_bytes)
    request.is_body_consumed = True
    reservation = Reservation(MEMORY.requests, CLIENT.get())
    parts: list[bytes] = []
    size = 0
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    try:
        async with asyncio.timeout(read_timeout_s(0)) as limit:
            async for data in body_chunks(request):
                if size <= SMALL_BYTES < size + len(data):
                    authenticate()
                size += len(data)
                if size > max_bytes:
                    raise BodyTooLargeError(size, max_bytes)
                reservation.resize(size)
                parts.append(data)
                limit.reschedule(started_at + read_timeout_s(size))
    except TimeoutError:
        raise BODY_TIMEOUT from None
    finally:
        reservation.release()
    return parts[0] if len(parts) == 1 else b"".join(parts)


async def parse_body[T](
    text: bytes, read: Callable[[bytes], T], *, releases_gil: bool = False
) -> T:
    """Parses `text` with `read`, in a thread if it is large.

    `releases_gil` indicates that `read` calls Python code for each object, which lets other
    threads take the GIL.
    """
    if len(text) <= PARSE_INLINE_BYTES:
        return read(text)
    values = allowed = 0
    for start in range(0, len(text), _SLICE_BYTES):
        chunk = text[start : start + _SLICE_BYTES]
        values += sum(map(chunk.count, _VALUE_DELIMITERS))
        allowed += VALUES_PER_OBJECT * chunk.count(b"{") if releases_gil else 0
        if start + _SLICE_BYTES < len(text):
            await asyncio.sleep(0)
    if values > VALUES_MAX + allowed:
        raise _TOO_MANY_VALUES
    reservation = Reservation(MEMORY.requests, CLIENT.get())
    try:
        reservation.resize(len(text) + values * VALUE_BYTES)
        return await asyncio.to_thread(read, text)
    finally:
        reservation.release()
