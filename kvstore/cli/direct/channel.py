"""A blocking connection to one endpoint, which behaves like a grpcio channel.

A request is sent only after the server's HTTP/2 settings have arrived, so a write can fail over
from a member that accepts connections but is hung.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore import __version__
from kvstore.cli.direct.http2 import Http2Client, NotProcessedError, StatusError
from kvstore.errors import Code

if TYPE_CHECKING:
    from kvstore.client.logins import Metadata
    from kvstore.client.transport.endpoints import Endpoint
    from kvstore.client.transport.tls import Tls


_READ_BYTES: Final = 1 << 18
_NEXT_ADDRESS_S: Final = 0.25
"""How long one of a name's several addresses may take before grpcio tries them in parallel."""
_WAIT_MAX_S: Final = 86_400.0
"""Limits a single wait, because the system rejects very long timeouts."""


class Channel:
    """Sends unary calls to one endpoint, one at a time."""

    def __init__(self, endpoint: Endpoint, tls: Tls, options: Mapping[str, Any]) -> None:
        """`options` are the gRPC channel options, from which the timeouts are taken."""
        self._endpoint = endpoint
        self._tls = tls
        self._dial_timeout_s: float = options["grpc.min_reconnect_backoff_ms"] / 1000
        self._ping_interval_s: float = options["grpc.keepalive_time_ms"] / 1000
        self._ping_timeout_s: float = options["grpc.keepalive_timeout_ms"] / 1000
        self._connection: tuple[socket.socket, Http2Client] | None = None
        self._dialer: threading.Thread | None = None
        self._resolving = False
        self._dial_failure = ""
        """Why the last connection attempt failed."""
        self.unsupported = ""
        """Why this endpoint is left to grpcio."""
        self._closed = False

    def call(self, path: str, request: bytes, timeout_s: float, metadata: Metadata) -> bytes:
        """Sends one request, at most once, and returns the response.

        Raises StatusError, or NotProcessedError if grpcio should send the request instead.
        """
        deadline = time.monotonic() + timeout_s
        if not all(value.isascii() and value.isprintable() for _, value in metadata):
            raise NotProcessedError("invalid metadata")
        sock, http2 = self._connect(deadline)
        target = self._endpoint.target
        headers = [
            (":method", "POST"),
            (":scheme", "https" if self._endpoint.secure else "http"),
            (":path", path),
            (":authority", "localhost" if target.startswith("unix:") else target),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", f"kvstore/{__version__}"),
            *_timeout_header(deadline - time.monotonic()),
            *metadata,
        ]
        http2.start(headers, request)
        try:
            return self._exchange(sock, http2, deadline)
        except StatusError, NotProcessedError:
            self._disconnect()
            if time.monotonic() >= deadline:  # the server may report the expiry in its own words
                raise _deadline_exceeded() from None
            raise

    def close(self) -> None:
        """Closes the connection."""
        self._closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection[0].close()
            self.unsupported = self.unsupported or connection[1].unusual

    def _exchange(self, sock: socket.socket, http2: Http2Client, deadline: float) -> bytes:
        """Sends and receives until the call ends, with keepalive pings while the server is
        silent."""
        output = memoryview(b"")
        silent_until, pinged = time.monotonic() + self._ping_interval_s, False
        while http2.response is None:
            now = time.monotonic()
            if now >= deadline:
                raise _deadline_exceeded()
            if now >= silent_until:
                if pinged:
                    raise StatusError(Code.UNAVAILABLE, "ping timeout")
                http2.ping()
                silent_until, pinged = now + self._ping_timeout_s, True
            sock.settimeout(min(deadline - now, silent_until - now, _WAIT_MAX_S))
            output = output or memoryview(http2.take_output())
            try:
                if output:
                    # After a failed write, read on: the server may have sent the reason.
                    unsent = output[:0]
                    with suppress(ConnectionError):
                        unsent = output[sock.send(output) :]
                    output = unsent
                    # A slow upload is not silence, and a ping waits behind it.
                    wait_s = self._ping_timeout_s if pinged else self._ping_interval_s
                    silent_until = time.monotonic() + wait_s
                    continue
                data = sock.recv(_READ_BYTES)
            except OSError as error:
                if isinstance(error, TimeoutError) and error.errno is None:
                    continue
                raise _lost(f"recvmsg:{error.strerror} ({error.errno})", http2) from None
            if not data:
                raise _lost("Socket closed", http2)
            http2.receive(data)
            silent_until, pinged = time.monotonic() + self._ping_interval_s, False
        return http2.response

    def _connect(self, deadline: float) -> tuple[socket.socket, Http2Client]:
        """Returns a connection that is ready for a call.

        A thread connects, because name resolution has no timeout. As in grpcio, calls do not wait
        for an endpoint that has already failed; it is retried in the background.
        """
        if self._connection is not None and not _is_usable(*self._connection):
            self._disconnect()
        dialing = self._dialer is not None and self._dialer.is_alive()
        if not dialing and self._connection is None and not self.unsupported:
            self._dialer = threading.Thread(target=self._dial, name="kvstore-dial", daemon=True)
            try:
                self._dialer.start()
            except RuntimeError as error:
                self._dialer, self.unsupported = None, str(error)
        if self._dialer is not None and not self._dial_failure:
            self._dialer.join(min(deadline - time.monotonic(), self._dial_timeout_s))
            if self._resolving and time.monotonic() < deadline:
                self._dial_failure = "name resolution timed out"
            else:
                self._dialer.join(min(deadline - time.monotonic(), _WAIT_MAX_S))
        failure = self._dial_failure  # read first: `_dial` clears it after it has connected
        if self.unsupported:
            raise NotProcessedError(self.unsupported)
        if self._connection is not None and time.monotonic() < deadline:
            return self._connection
        if failure:
            message = f"failed to connect to all addresses; last error: {failure}"
            raise StatusError(Code.UNAVAILABLE, message)
        raise _deadline_exceeded()

    def _dial(self) -> None:
        """Connects. Leaves all but the two common failures to grpcio, which describes them."""
        try:
            self._connection = self._open_any(self._resolve())
            self._dial_failure = ""
        except ConnectionRefusedError:
            self._dial_failure = "Connection refused"
        except TimeoutError as error:
            self._dial_failure = f"timed out: {error}"
        except Exception as error:
            self.unsupported = repr(error)
        if self._closed:
            self._disconnect()

    def _resolve(self) -> list[tuple[int, Any]]:
        self._resolving = True
        try:
            return _addresses(self._endpoint.target)
        finally:
            self._resolving = False

    def _open_any(self, addresses: list[tuple[int, Any]]) -> tuple[socket.socket, Http2Client]:
        if len(addresses) == 1:
            return self._open(*addresses[0], self._dial_timeout_s)
        for family, address in addresses:
            try:
                return self._open(family, address, min(self._dial_timeout_s, _NEXT_ADDRESS_S))
            except ConnectionRefusedError:
                continue
            except TimeoutError:
                raise NotProcessedError(f"{address} is slow") from None
        raise ConnectionRefusedError

    def _open(
        self, family: int, address: Any, timeout_s: float
    ) -> tuple[socket.socket, Http2Client]:
        deadline = time.monotonic() + timeout_s
        sock, http2 = socket.socket(family), Http2Client()
        on_timeout = "tcp handshaker shutdown"  # grpcio's words for each step
        try:
            if family != socket.AF_UNIX:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _until(sock, deadline).connect(address)
            if self._endpoint.secure:
                on_timeout = "Handshake read failed (Endpoint closing)"
                sock = self._handshake(_until(sock, deadline))
            on_timeout = "connection attempt timed out before receiving SETTINGS frame"
            _until(sock, deadline).sendall(http2.take_output())
            while not http2.ready:
                data = _until(sock, deadline).recv(_READ_BYTES)
                http2.receive(data)
                if not data or http2.goaway or http2.unusual:
                    raise NotProcessedError(http2.unusual or "the server closed the connection")
        except Exception as error:
            sock.close()
            if isinstance(error, TimeoutError):
                raise TimeoutError(on_timeout) from None
            raise
        return sock, http2

    def _handshake(self, sock: socket.socket) -> socket.socket:
        from kvstore.client.transport.tls_diagnostics import context_of, server_name_of

        context = context_of(self._tls)
        context.hostname_checks_common_name = False  # grpcio has its own rule for those
        name = server_name_of(self._endpoint, self._tls).encode("ascii")
        secure = context.wrap_socket(sock, server_hostname=name)
        if secure.selected_alpn_protocol() != "h2":
            secure.close()
            raise NotProcessedError("the server did not select HTTP/2")
        return secure


def _addresses(target: str) -> list[tuple[int, Any]]:
    """Returns the family and socket address of each address of a gRPC target."""
    if not target.isascii() or "//" in target or any(char in target for char in "%?#"):
        raise NotProcessedError("grpcio parses this target as a URI")
    if target.startswith("unix:"):
        return [(socket.AF_UNIX, target.removeprefix("unix:"))]
    host, _, port = target.rpartition(":")
    # With a `str`, Python would import the IDNA codec.
    found = socket.getaddrinfo(host.strip("[]").encode(), int(port), type=socket.SOCK_STREAM)
    return list(dict.fromkeys((family, address) for family, _, _, _, address in found))


def _until(sock: socket.socket, deadline: float) -> socket.socket:
    """Limits the socket's next operation to the time `deadline`."""
    remaining_s = deadline - time.monotonic()
    if remaining_s <= 0:
        raise TimeoutError
    sock.settimeout(min(remaining_s, _WAIT_MAX_S))
    return sock


def _is_usable(sock: socket.socket, http2: Http2Client) -> bool:
    """Processes what arrived while the connection was idle. Returns whether a call may start."""
    sock.settimeout(0.001)
    try:
        http2.receive(b"")
        data = sock.recv(_READ_BYTES)
        http2.receive(data)
    except TimeoutError:
        return not (http2.goaway or http2.unusual)
    except OSError, StatusError:
        return False
    return bool(data) and not (http2.goaway or http2.unusual)


def _timeout_header(remaining_s: float) -> list[tuple[str, str]]:
    """Returns the `grpc-timeout` header, whose value has at most eight digits. It is rounded up, so
    that the client's deadline expires first."""
    for unit, per_second in (("m", 1000), ("S", 1)):
        if remaining_s * per_second < 99_999_999:
            return [("grpc-timeout", f"{max(math.ceil(remaining_s * per_second), 1)}{unit}")]
    return []


def _deadline_exceeded() -> StatusError:
    return StatusError(Code.DEADLINE_EXCEEDED, "Deadline Exceeded")


def _lost(cause: str, http2: Http2Client) -> StatusError:
    goaway = f" ({http2.goaway})" if http2.goaway else ""
    return StatusError(Code.UNAVAILABLE, f"Stream removed ({cause}{goaway})")
