"""Reads request bodies within the limits shared by all front ends.

A body is decompressed only on demand, and a large one is read only from an authenticated client. It
is charged to the budget in `kvstore.base.arriving` while it is being received, and again while a
large body is parsed. Errors are raised as EtcdError, which each front end converts to its own
format.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable
from typing import Final, TypeVar

from aiohttp import ClientPayloadError, web
from aiohttp.http_exceptions import HttpProcessingError

from kvstore.base.arriving import ARRIVAL_S, SMALL_BYTES, Part, arrival_s
from kvstore.errors import Code, EtcdError

__all__ = ("SLOW", "TooLarge", "nobody_to_know", "parsed", "pieces", "read_body")

T = TypeVar("T")

READ_AT_ONCE_BYTES: Final = 32 * 1024
"""Larger bodies are parsed in a thread, because they may contain very many small values."""
VALUES_MAX: Final = 100_000
"""Maximum values per body. More would hold the GIL for too long, even in a thread."""
VALUES_PER_OBJECT: Final = 32
"""Additional values allowed per object if the parser lets other threads run after each object."""
VALUE_BYTES: Final = 64
"""Approximate memory use of a parsed value, which can take as few as two bytes of text."""
_SLICE_BYTES: Final = 256 * 1024
"""Bytes decompressed or scanned per event loop iteration."""
_MARKS: Final = (b",", b":", b"[", b"{")
"""Every JSON value is preceded by one of these characters."""
_PACKED: Final = ("gzip", "x-gzip", "deflate")

_BROKEN: Final = (
    ClientPayloadError,
    ConnectionError,
    HttpProcessingError,
    web.RequestPayloadError,
    zlib.error,
)

SLOW: Final = EtcdError(
    Code.DEADLINE_EXCEEDED,
    f"http: request body not received within {ARRIVAL_S:g} s",
)
_TORN: Final = EtcdError(Code.INVALID_ARGUMENT, "http: request body is truncated or corrupt")
_TOO_MANY_VALUES: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    f"http: request body has more than {VALUES_MAX} values; split it into smaller requests",
)


class TooLarge(Exception):  # noqa: N818 - each door says it in its own words
    """The body exceeds the front end's size limit."""

    def __init__(self, size: int, most: int) -> None:
        super().__init__(f"{size} bytes exceeds the limit of {most}")
        self.size = size
        self.most = most


def nobody_to_know() -> None:
    """A no-op authentication check, for endpoints that accept anonymous bodies."""


async def pieces(request: web.Request) -> AsyncIterator[bytes]:
    """Yields the body in chunks as it is received, decompressing it if necessary."""
    content = request.content
    packed = request.headers.get("Content-Encoding", "").strip().lower()
    unpack = None
    if packed and packed != "identity":
        if packed not in _PACKED:
            raise EtcdError(
                Code.INVALID_ARGUMENT,
                f"http: unsupported Content-Encoding {packed:.20}; use gzip or no compression",
            )
        unpack = zlib.decompressobj(wbits=zlib.MAX_WBITS | 32)  # accepts a gzip or zlib header
    try:
        while data := await content.readany():
            if unpack is None:
                yield data
                continue
            while data and not unpack.eof:
                yield unpack.decompress(data, _SLICE_BYTES)
                data = unpack.unconsumed_tail
                await asyncio.sleep(0)
        if unpack is not None:
            yield unpack.flush()
            if not unpack.eof:
                raise _TORN
    except _BROKEN:
        raise _TORN from None


async def read_body(request: web.Request, most: int, know: Callable[[], None]) -> bytes:
    """Returns the complete body. Raises EtcdError, or TooLarge if it exceeds `most` bytes.

    `know` must raise if the client is not authenticated. It is called before a large body is read.
    """
    length = request.content_length or 0
    if length > SMALL_BYTES:
        know()
    if length > most:
        raise TooLarge(length, most)
    if length <= SMALL_BYTES and request.content.is_eof() and not _is_packed(request):
        body = request.content.read_nowait()
        if len(body) > SMALL_BYTES:
            know()
        if len(body) <= most:
            return body
        raise TooLarge(len(body), most)
    part = Part()
    parts: list[bytes] = []
    size = 0
    loop = asyncio.get_running_loop()
    began = loop.time()
    try:
        async with asyncio.timeout(arrival_s(0)) as limit:
            async for data in pieces(request):
                if size <= SMALL_BYTES < size + len(data):
                    know()
                size += len(data)
                if size > most:
                    raise TooLarge(size, most)
                part.hold(size)
                parts.append(data)
                limit.reschedule(began + arrival_s(size))
    except TimeoutError:
        raise SLOW from None
    finally:
        part.free()
    return parts[0] if len(parts) == 1 else b"".join(parts)


def _is_packed(request: web.Request) -> bool:
    return "Content-Encoding" in request.headers


async def parsed(text: bytes, read: Callable[[bytes], T], *, lets_others_run: bool = False) -> T:
    """Parses `text` with `read`, in a thread if it is large.

    `lets_others_run` indicates that `read` calls Python code for each object, which lets other
    threads take the GIL.
    """
    if len(text) <= READ_AT_ONCE_BYTES:
        return read(text)
    values = allowed = 0
    for start in range(0, len(text), _SLICE_BYTES):
        piece = text[start : start + _SLICE_BYTES]
        values += sum(map(piece.count, _MARKS))
        allowed += VALUES_PER_OBJECT * piece.count(b"{") if lets_others_run else 0
        if start + _SLICE_BYTES < len(text):
            await asyncio.sleep(0)
    if values > VALUES_MAX + allowed:
        raise _TOO_MANY_VALUES
    part = Part()
    try:
        part.hold(len(text) + values * VALUE_BYTES)
        return await asyncio.to_thread(read, text)
    finally:
        part.free()
