"""The initial protocol of a TLS connection, which performs the handshake.

Each OpenSSL step runs in a worker thread. A signature takes up to a few milliseconds, so a burst of
connections would otherwise block the event loop.
"""

from __future__ import annotations

import asyncio
import ssl
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

from kvstore.security.limits import HANDSHAKE_BYTES_MAX, HANDSHAKE_THREADS, LINGER_S
from kvstore.security.stream import TlsStream


class ConnectionRejectedError(ConnectionError):
    """The connection was rejected. The message gives the reason."""


class HandshakePool:
    """The thread pool for a server's handshakes. Threads start on first use."""

    def __init__(self) -> None:
        self.pool = ThreadPoolExecutor(HANDSHAKE_THREADS, "tls-handshake")

    def close(self) -> None:
        self.pool.shutdown(wait=False, cancel_futures=True)


class HandshakeProtocol(asyncio.Protocol):
    """A new connection. Buffers received data until the handshake completes or fails."""

    def __init__(self, handshake_pool: HandshakePool) -> None:
        self._handshake_pool = handshake_pool
        self._raw: asyncio.Transport | None = None
        self.peername: Any = None
        """The remote address, saved because a closed transport may no longer report it."""
        self._data = b""
        self.has_received = False
        """Whether any data has been received."""
        self._changed = asyncio.Event()
        self._eof = False
        self._lost = False
        self._discarding = False
        self._error: Exception | None = None
        self._linger_timer: asyncio.TimerHandle | None = None

    # Transport callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop transports implement the asyncio.Transport interface without subclassing it.
        self._raw = cast("asyncio.Transport", transport)
        self.peername = transport.get_extra_info("peername")

    def data_received(self, data: bytes) -> None:
        if self._discarding:
            return
        self.has_received = True
        self._data += data
        if len(self._data) > HANDSHAKE_BYTES_MAX:  # a large request may follow the handshake
            self.raw.pause_reading()
        self._changed.set()

    def eof_received(self) -> bool:
        self._eof = True
        self._changed.set()
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._eof = self._lost = True
        self._error = error
        self._changed.set()
        if self._linger_timer is not None:
            self._linger_timer.cancel()

    # Methods for the code that drives the handshake.

    @property
    def raw(self) -> asyncio.Transport:
        assert self._raw is not None, "not connected"
        return self._raw

    async def first_bytes(self) -> bytes:
        """Waits for data and returns it without consuming it.

        Raises ConnectionError if the connection closes first.
        """
        while not self._data:
            await self._wait_for_data()
        return self._data

    def take(self) -> bytes:
        """Returns and clears the buffered data."""
        data, self._data = self._data, b""
        if len(data) > HANDSHAKE_BYTES_MAX:
            self.raw.resume_reading()
        return data

    async def _wait_for_data(self) -> None:
        if self._eof:
            raise ConnectionResetError("remote side closed the connection during the handshake")
        self._changed.clear()
        await self._changed.wait()

    async def handshake(self, context: ssl.SSLContext, *, host: str | None = None) -> TlsStream:
        """Performs the handshake. Raises ConnectionError, or ssl.SSLError after sending an alert.

        `host` is the expected server name. If it is None, this side is the server.
        """
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing, server_side=host is None, server_hostname=host)
        loop = asyncio.get_running_loop()
        while True:
            # Access the BIOs only between steps, because OpenSSL uses them in the worker thread.
            incoming.write(self.take())
            try:
                await loop.run_in_executor(self._handshake_pool.pool, tls.do_handshake)
            except ssl.SSLWantReadError:
                self._send(outgoing)
                if not self._data:
                    await self._wait_for_data()
            except ssl.SSLError:
                self.reject(outgoing.read())
                raise
            else:
                break
        self._send(outgoing)
        extra: dict[str, Any] = {
            "ssl_object": tls,
            "sslcontext": context,
            "peercert": tls.getpeercert(),
            "cipher": tls.cipher(),
            "compression": None,
            "peername": self.peername,
        }
        return TlsStream(self.raw, tls, incoming, outgoing, extra)

    def hand_over(self, stream: TlsStream, protocol: asyncio.Protocol) -> None:
        """Transfers the connection to `protocol`.

        This happens even if the connection has closed, because its last bytes may contain the
        reason.
        """
        stream.begin(protocol, self.take())
        if self._lost:
            stream.connection_lost(self._error)

    def _send(self, outgoing: ssl.MemoryBIO) -> None:
        if outgoing.pending and not self.raw.is_closing():
            self.raw.write(outgoing.read())

    def reject(self, final_bytes: bytes = b"") -> None:
        """Sends `final_bytes` and closes the connection after the remote side has had time to read
        it.

        Closing with unread input could reset the connection and discard the message.
        """
        self._discarding = True
        raw = self.raw
        if not final_bytes or raw.is_closing():
            raw.close()
            return
        raw.write(final_bytes)
        self._linger_timer = asyncio.get_running_loop().call_later(LINGER_S, raw.abort)
        try:
            raw.write_eof()
        except OSError:
            raw.abort()

    def abort(self) -> None:
        """Closes the connection immediately."""
        if self._raw is not None:
            self._raw.abort()
