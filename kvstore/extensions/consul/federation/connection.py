"""Low-memory HTTP/1.1 client connection that handles one request at a time."""

from __future__ import annotations

import asyncio
from typing import cast

from kvstore.extensions.consul.federation.limits import (
    BUFFER_BYTES,
    READ_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
)
from kvstore.extensions.consul.federation.response_parser import (
    BadResponseError,
    ResponseHead,
    ResponseParser,
)


class Connection(asyncio.Protocol):
    """A client connection. Call `send`, then `head`, then `read_chunk` until it returns b"". All
    errors are OSErrors."""

    __slots__ = ("_body", "_error", "_reply", "_transport", "_waiter", "idle_since", "reused")

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._reply: ResponseParser | None = None
        self._body = b""
        self._error: ConnectionError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self.reused = False
        """Whether the connection is being reused, in which case the server may be about to close
        it."""
        self.idle_since = 0.0

    # ---- protocol callbacks --------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass it
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._reply is None or self._reply.done:
            self.close()  # unsolicited data
            return
        try:
            self._body += self._reply.feed(data)
        except BadResponseError as error:
            self._error = error
            self.close()
        if len(self._body) > BUFFER_BYTES and self._transport is not None:
            self._transport.pause_reading()
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._reply is not None and self._error is None:
            try:
                self._reply.feed_eof()
            except BadResponseError as error:
                self._error = error
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # ---- client interface ----------------------------------------------------------------

    @property
    def is_free(self) -> bool:
        """Whether the connection can take another request."""
        return self._transport is not None and (
            self._reply is None or (self._reply.done and self._reply.keeps_alive)
        )

    def send(self, request: bytes, *, is_head: bool = False) -> None:
        """Sends a complete request."""
        self.reused = self._reply is not None
        self._reply = ResponseParser(to_head=is_head)
        self._body = b""
        if self._transport is None:
            raise ConnectionResetError("connection is closed")
        self._transport.write(request)

    async def head(self, timeout_s: float = RESPONSE_TIMEOUT_S) -> ResponseHead:
        """Waits for the response's status and headers."""
        reply = self._reply
        assert reply is not None, "no request was sent"
        while reply.head is None:
            await self._wait_for_data(timeout_s)
        return reply.head

    async def read_chunk(self) -> bytes:
        """Returns the next chunk of the body, or b"" at the end."""
        reply = self._reply
        assert reply is not None, "no request was sent"
        while not self._body:
            if reply.done:
                return b""
            await self._wait_for_data(READ_TIMEOUT_S)
        read_chunk, self._body = self._body, b""
        if self._transport is not None and not self._transport.is_reading():
            self._transport.resume_reading()
        return read_chunk

    async def body(self, max_bytes: int) -> bytes:
        """Returns the whole body. Raises `BadResponseError` if it exceeds `max_bytes` bytes."""
        chunks: list[bytes] = []
        size = 0
        while read_chunk := await self.read_chunk():
            chunks.append(read_chunk)
            size += len(read_chunk)
            if size > max_bytes:
                raise BadResponseError(f"response is larger than {max_bytes} bytes")
        return b"".join(chunks)

    def close(self) -> None:
        """Aborts the connection. Pending reads fail with an error."""
        if self._transport is not None:
            self._transport.abort()  # triggers `connection_lost`
            self._transport = None

    async def _wait_for_data(self, timeout_s: float) -> None:
        """Waits until data is received or the connection closes."""
        if self._error is not None:
            raise self._error
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_s):
                await self._waiter
        except TimeoutError:
            raise TimeoutError(f"no response within {timeout_s:g} s") from None
        finally:
            self._waiter = None
