"""Low-memory HTTP/1.1 client connection that handles one request at a time."""

from __future__ import annotations

import asyncio
from typing import cast

from kvstore.doors.datacenters.limits import BUFFER_BYTES, PATIENCE_S, PIECE_S
from kvstore.doors.datacenters.reply import BadReply, Head, Reply

__all__ = ("Connection",)


class Connection(asyncio.Protocol):
    """A client connection. Call `send`, then `head`, then `piece` until it returns b"". All errors
    are OSErrors."""

    __slots__ = ("_body", "_error", "_news", "_reply", "_transport", "idle_since", "used")

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._reply: Reply | None = None
        self._body = b""
        self._error: ConnectionError | None = None
        self._news: asyncio.Future[None] | None = None
        self.used = False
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
        except BadReply as error:
            self._error = error
            self.close()
        if len(self._body) > BUFFER_BYTES and self._transport is not None:
            self._transport.pause_reading()
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._reply is not None and self._error is None:
            try:
                self._reply.end()
            except BadReply as error:
                self._error = error
        self._wake()

    def _wake(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    # ---- client interface ----------------------------------------------------------------

    @property
    def is_free(self) -> bool:
        """Whether the connection can take another request."""
        return self._transport is not None and (
            self._reply is None or (self._reply.done and self._reply.keeps_alive)
        )

    def send(self, request: bytes, *, is_head: bool = False) -> None:
        """Sends a complete request."""
        self.used = self._reply is not None
        self._reply = Reply(to_head=is_head)
        self._body = b""
        if self._transport is None:
            raise ConnectionResetError("connection is closed")
        self._transport.write(request)

    async def head(self, patience_s: float = PATIENCE_S) -> Head:
        """Waits for the response's status and headers."""
        reply = self._reply
        assert reply is not None, "no request was sent"
        while reply.head is None:
            await self._more(patience_s)
        return reply.head

    async def piece(self) -> bytes:
        """Returns the next chunk of the body, or b"" at the end."""
        reply = self._reply
        assert reply is not None, "no request was sent"
        while not self._body:
            if reply.done:
                return b""
            await self._more(PIECE_S)
        piece, self._body = self._body, b""
        if self._transport is not None and not self._transport.is_reading():
            self._transport.resume_reading()
        return piece

    async def body(self, most: int) -> bytes:
        """Returns the whole body. Raises `BadReply` if it exceeds `most` bytes."""
        pieces: list[bytes] = []
        size = 0
        while piece := await self.piece():
            pieces.append(piece)
            size += len(piece)
            if size > most:
                raise BadReply(f"response is larger than {most} bytes")
        return b"".join(pieces)

    def close(self) -> None:
        """Aborts the connection. Pending reads fail with an error."""
        if self._transport is not None:
            self._transport.abort()  # triggers `connection_lost`
            self._transport = None

    async def _more(self, patience_s: float) -> None:
        """Waits until data is received or the connection closes."""
        if self._error is not None:
            raise self._error
        self._news = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(patience_s):
                await self._news
        except TimeoutError:
            raise TimeoutError(f"no response within {patience_s:g} s") from None
        finally:
            self._news = None
