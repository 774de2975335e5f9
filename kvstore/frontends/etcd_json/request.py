"""Extracts a call's metadata, timeout and body from an HTTP request."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial

from kvstore.base.memory import CLIENT, MEMORY, SMALL_BYTES, Reservation
from kvstore.base.network.read_timeout import read_timeout_s
from kvstore.errors import Code, EtcdError, detach
from kvstore.frontends.etcd_json import limits
from kvstore.frontends.grpc.http2.requests import parse_timeout
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.frontends.http.bodies import BODY_TIMEOUT, read_body
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.time_slicing import TimeSlice

_METADATA_PREFIX = "grpc-metadata-"


def caller_of(request: Request) -> CallerInfo:
    """Returns the caller info, including metadata and timeout. Raises EtcdError."""
    metadata, timeout_s = request.parse_headers(_metadata_and_timeout)
    return CallerInfo(metadata, request.channel.client, timeout_s)


def _metadata_and_timeout(
    headers: Mapping[str, str],
) -> tuple[Mapping[str, str | bytes], float | None]:
    metadata: dict[str, str | bytes] = {}
    timeout_s = None
    for name, value in headers.items():
        name = name.lower()
        if name == "authorization":
            metadata[name] = value
        elif name.startswith(_METADATA_PREFIX):
            metadata[name.removeprefix(_METADATA_PREFIX)] = value
        elif name == "grpc-timeout":
            timeout_s = parse_timeout(value.encode(errors="replace"))
            if timeout_s is None:
                text = f"invalid grpc-timeout: {value[:20]}"
                raise EtcdError(Code.INVALID_ARGUMENT, text)
    return metadata, timeout_s


class BodyReader:
    """Reads request bodies. `authenticate` raises if the caller is not authenticated."""

    def __init__(self, max_message_bytes: int, authenticate: Callable[[CallerInfo], None]) -> None:
        self._max_bytes = limits.TEXT_FACTOR * max_message_bytes
        self._authenticate = authenticate

    def max_bytes_for(self, caller: CallerInfo) -> int:
        """Returns the maximum body size for a caller. Unauthenticated callers get a small limit."""
        try:
            self._authenticate(caller)
        except EtcdError as error:
            detach(error)
            return min(SMALL_BYTES, self._max_bytes)
        return self._max_bytes

    async def read(self, request: Request, caller: CallerInfo) -> bytes:
        """Returns the body of a single-request call. Raises EtcdError or BodyTooLargeError."""
        return await read_body(request, self._max_bytes, partial(self._authenticate, caller))

    async def objects(
        self, chunks: AsyncIterator[bytes], caller: CallerInfo, start: bytes
    ) -> AsyncIterator[bytes]:
        """Yields the JSON objects of a streamed body as they are received. `start` is the part that
        has been read. Raises EtcdError."""
        splitter = ObjectSplitter(self._max_bytes)
        for text in splitter.feed(start):
            yield text
        reservation = Reservation(MEMORY.requests, CLIENT.get())
        time_slice = TimeSlice()
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            while True:
                buffered = splitter.buffered_bytes
                deadline = started_at + read_timeout_s(buffered) if buffered else None
                async with asyncio.timeout_at(deadline):
                    data = await anext(chunks, None)
                if data is None:
                    break
                time_slice.restart()
                for at in range(0, len(data), limits.SPLIT_BYTES):
                    for text in splitter.feed(data[at : at + limits.SPLIT_BYTES]):
                        yield text
                        buffered = 0
                    if time_slice.expired:
                        await time_slice.yield_to_loop()
                if not buffered:
                    started_at = loop.time()
                if splitter.buffered_bytes > SMALL_BYTES:
                    self._authenticate(caller)
                reservation.resize(splitter.buffered_bytes)
            splitter.end()
        except TimeoutError:
            raise BODY_TIMEOUT from None
        finally:
            reservation.release()


# ---- streams of JSON objects ---------------------------------------------------------------------


FLAT_OBJECT = re.compile(rb'\{(?:"[^"\\]*"|[^"{}\[\]])*\}[ \t\r\n]*')
"""One object without nesting or escapes, such as a keep-alive. It needs no `ObjectSplitter`."""
_WHITESPACE = b" \t\r\n"
_OUTSIDE = re.compile(rb'"[^"\\]*"|["{}\[\]]')
"""A whole string without escapes, or a character that is significant outside strings."""
_INSIDE = re.compile(rb'["\\]')
"""Characters that are significant inside strings."""


class ObjectSplitter:
    """Splits a byte stream into JSON objects without validating them."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._offset = 0
        """Offset up to which the buffer has been scanned."""
        self._depth = 0
        self._quoted = False

    @property
    def buffered_bytes(self) -> int:
        """Buffered bytes of an incomplete object."""
        return len(self._buffer)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the objects that are now complete, then raises EtcdError if the remainder is not
        an object or is too large."""
        self._buffer += data
        while (text := self._next()) is not None:
            yield text
        if len(self._buffer) > self._max_bytes:
            raise EtcdError(
                Code.RESOURCE_EXHAUSTED, f"json: an object is larger than {self._max_bytes} bytes"
            )

    def end(self) -> None:
        """Signals the end of the stream. Raises EtcdError if an object is incomplete."""
        if self._buffer:
            raise EtcdError(Code.INVALID_ARGUMENT, "json: unexpected end of input")

    def _next(self) -> bytes | None:
        buffer = self._buffer
        if not self._depth:
            del buffer[: len(buffer) - len(buffer.lstrip(_WHITESPACE))]
            if buffer and buffer[0] != ord("{"):
                raise EtcdError(Code.INVALID_ARGUMENT, "json: an object must begin with {")
        while match := (_INSIDE if self._quoted else _OUTSIDE).search(buffer, self._offset):
            mark = match[0]
            if mark == b"\\":
                if match.end() == len(buffer):
                    self._offset = match.start()
                    return None
                self._offset = match.end() + 1
                continue
            self._offset = match.end()
            if mark == b'"':
                self._quoted = not self._quoted
            elif mark in b"{[":
                self._depth += 1
            elif mark in b"}]":
                self._depth -= 1
                if not self._depth:
                    text = bytes(buffer[: self._offset])
                    del buffer[: self._offset]
                    self._offset = 0
                    return text
        self._offset = len(buffer)
        return None
