"""An asyncio transport that adds TLS on top of a socket transport.

The built-in implementation (`ssl=…`, `start_tls`) closes the connection after a failed handshake
before OpenSSL's alert is sent, and it adds its own buffers. This one encrypts each write
immediately and passes it on, so the socket transport's buffer limits and flow control cover the
whole connection.
"""

from __future__ import annotations

import asyncio
import ssl
from typing import Any, cast

from kvstore.security.handshake_errors import describe_error
from kvstore.security.limits import BYTES_PER_WRITE, RECORD_BYTES


class TlsStream(asyncio.Transport, asyncio.Protocol):
    """An established TLS connection: a protocol to the socket, a transport to the application."""

    def __init__(
        self,
        raw: asyncio.Transport,
        tls: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        extra: dict[str, Any],
    ) -> None:
        super().__init__()
        self._extra_info = extra
        self._raw = raw
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        self._protocol: asyncio.Protocol | None = None
        self._error: Exception | None = None
        self._shutdown_sent = False

    def begin(self, protocol: asyncio.Protocol, data: bytes) -> None:
        """Attaches `protocol` and delivers `data`, which was received after the handshake."""
        self._protocol = protocol
        self._raw.set_protocol(self)
        protocol.connection_made(self)
        self.data_received(data)

    def set_extra_info(self, name: str, value: object) -> None:
        """Sets a value that `get_extra_info` returns."""
        self._extra_info[name] = value

    # Protocol interface, called by the socket transport.

    def data_received(self, data: bytes) -> None:
        incoming, tls = self._incoming, self._tls
        if data:
            incoming.write(data)
        received = []
        eof = False
        try:
            while incoming.pending or tls.pending():
                part = tls.read(RECORD_BYTES)
                if not part:
                    eof = True
                    break
                received.append(part)
        except ssl.SSLWantReadError:
            pass  # the rest of the record has not been received yet
        except ssl.SSLError as error:
            self._fail(error)
        if self._outgoing.pending and not self._raw.is_closing():
            self._raw.write(self._outgoing.read())
        if received and self._protocol is not None:
            self._protocol.data_received(received[0] if len(received) == 1 else b"".join(received))
        if eof and not self._raw.is_closing() and not self.eof_received():
            self.close()

    def _fail(self, error: ssl.SSLError) -> None:
        """Closes the connection after a read error, first sending any alert that OpenSSL queued."""
        self._error = ConnectionError(describe_error(error))
        if self._outgoing.pending and not self._raw.is_closing():
            self._raw.write(self._outgoing.read())
        self._shutdown_sent = True
        self._raw.close()

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received() if self._protocol is not None else False

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connection_lost(self._error or error)

    # Transport interface, called by the application protocol.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        raw = self._raw
        if raw.is_closing() or self._shutdown_sent or not data:
            return
        tls, outgoing = self._tls, self._outgoing
        written = tls.write(data)
        if written < len(data):
            rest = memoryview(data)[written:]
            while rest:
                if outgoing.pending >= BYTES_PER_WRITE:
                    raw.write(outgoing.read())
                rest = rest[tls.write(rest) :]
        raw.write(outgoing.read())

    def _send_close_notify(self) -> None:
        if self._shutdown_sent or self._raw.is_closing():
            return
        self._shutdown_sent = True
        try:
            self._tls.unwrap()
        except ssl.SSLError:
            pass  # do not wait for the remote side's close_notify
        if self._outgoing.pending:
            self._raw.write(self._outgoing.read())

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._send_close_notify()
        if not self._raw.is_closing():
            self._raw.write_eof()

    def close(self) -> None:
        self._send_close_notify()
        self._raw.close()

    def abort(self) -> None:
        self._raw.abort()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return cast("asyncio.Protocol", self._protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name in self._extra_info:
            return self._extra_info[name]
        return self._raw.get_extra_info(name, default)

    def pause_reading(self) -> None:
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._raw.resume_reading()

    def is_reading(self) -> bool:
        return self._raw.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._raw.get_write_buffer_limits()
