"""One client socket: protocol detection, reading, writing and keepalive.

The protocol is detected from the first bytes, before the server sends anything. The HTTP/2 preface
starts a gRPC connection, and an HTTP/1 request is passed to the configured HTTP/1 handler, so both
can share a port.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import time
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from kvstore.base.tasks import poll_until
from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.dispatch import Dispatcher

log = logging.getLogger(__name__)

ProtocolFactory = Callable[[], asyncio.Protocol]
_HTTP1_START: Final = re.compile(rb"[A-Z]{1,16}(?: [^\r\n]*)?")
_HTTP1_RESPONSE: Final = (
    b"HTTP/1.1 505 HTTP Version Not Supported\r\nConnection: close\r\n"
    b"Content-Type: text/plain\r\n\r\nThis port does not serve HTTP/1. "
    b"Use HTTP/2, or a URL in the member's --listen-client-http-urls.\n"
)
_SHUTDOWN_POLL_S: Final = 0.02
"""Interval at which a server that is shutting down checks for open calls."""


def _host(peer: str) -> str:
    return peer.rpartition(":")[0]


class ServerState:
    """State shared by all connections of a server: settings, and the flush after each event loop
    iteration."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        max_streams: int,
        keepalive_s: float,
        keepalive_timeout_s: float,
        http_protocol: ProtocolFactory | None,
        min_ping_s: float = 0.0,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.dispatcher = dispatcher
        self.max_streams = max_streams
        self.keepalive_s = keepalive_s
        self.keepalive_timeout_s = keepalive_timeout_s
        self.min_ping_s = min_ping_s
        self.http_protocol = http_protocol
        self.sockets: set[ClientSocket] = set()
        self.delayed_hosts: set[str] = set()
        """The hosts of the clients that were just redirected."""
        self._dirty: list[ClientSocket] = []
        self._backlogged: deque[ClientSocket] = deque()
        """The connections whose remaining input waits for its turn."""
        self._is_backlog_scheduled = False
        self._sweep_timer: asyncio.TimerHandle | None = None

    def connect(self) -> ClientSocket:
        """Creates the protocol for a new connection."""
        return ClientSocket(self)

    def add(self, client: ClientSocket) -> None:
        """Registers a connection, which may be long after `connect` if it uses TLS."""
        self.sockets.add(client)
        if self._sweep_timer is None:
            self._sweep_timer = self.loop.call_later(limits.SLOW_SWEEP_S, self._sweep)

    def delay(self, peer: str) -> None:
        """Delays new connections from a peer's host, so that other members respond first."""
        host = _host(peer)
        if host not in self.delayed_hosts:
            self.delayed_hosts.add(host)
            self.loop.call_later(limits.REDIRECT_S, self.delayed_hosts.discard, host)

    def _sweep(self) -> None:
        """Sweeps all connections, and reschedules itself while any client is connected."""
        self._sweep_timer = None
        for client in list(self.sockets):
            client.sweep()
        if self.sockets:
            self._sweep_timer = self.loop.call_later(limits.SLOW_SWEEP_S, self._sweep)

    def mark(self, client: ClientSocket) -> None:
        """Schedules `client` to be flushed, in a batch with the others, after this event loop
        iteration."""
        if not self._dirty:
            self.loop.call_soon(self.flush)
        self._dirty.append(client)

    def flush(self) -> None:
        """Flushes the output of all marked connections."""
        dirty, self._dirty = self._dirty, []
        deadline = time.perf_counter() + limits.FLUSH_SLICE_S
        for number, client in enumerate(dirty, 1):
            client.flush()
            if time.perf_counter() > deadline and number < len(dirty):
                # The remaining connections go ahead of those marked in the meantime.
                if not self._dirty:
                    self.loop.call_soon(self.flush)
                self._dirty[:0] = dirty[number:]
                return

    def queue_backlog(self, client: ClientSocket) -> None:
        """Processes the next slice of a connection's input in a later event loop iteration."""
        self._backlogged.append(client)
        self._schedule_backlogs()

    def _schedule_backlogs(self) -> None:
        if self._backlogged and not self._is_backlog_scheduled:
            self._is_backlog_scheduled = True
            self.loop.call_soon(self._process_backlogs)

    def _process_backlogs(self) -> None:
        """Serves the backlogged connections in turn. They share one time slice per iteration, so
        their number does not change how long the other connections wait."""
        deadline = time.perf_counter() + limits.READ_SLICE_S
        try:
            for _ in range(len(self._backlogged)):
                self._backlogged.popleft().process_backlog()
                if time.perf_counter() > deadline:
                    break
        finally:
            self._is_backlog_scheduled = False
            self._schedule_backlogs()

    def traffic(self) -> dict[object, tuple[str, int, int]]:
        """Returns `Connection.traffic` for each open connection."""
        return {each: totals for each in self.sockets if (totals := each.traffic()) is not None}

    def _is_busy(self) -> bool:
        return any(client.is_busy for client in self.sockets)

    async def stop(self, grace_s: float) -> None:
        """Sends GOAWAY, waits up to `grace_s` for open calls, fails the rest and closes all
        connections."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for client in list(self.sockets):
            client.drain()
        await poll_until(lambda: not self._is_busy(), _SHUTDOWN_POLL_S, grace_s)
        for client in list(self.sockets):
            client.fail_calls()
        await poll_until(lambda: not self.sockets, _SHUTDOWN_POLL_S, limits.CLOSE_LINGER_S)
        for client in list(self.sockets):
            client.abort()


class ClientSocket(asyncio.Protocol):
    """The socket and timers of one client connection."""

    def __init__(self, server: ServerState) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._connection: Connection | None = None
        self._first_bytes = b""
        self._backlog = b""
        self._slice_bytes = limits.READ_SLICE_BYTES
        """How much of this client's input can be processed in about `limits.READ_SLICE_S`."""
        self._is_queued = False
        self._marked = False
        self._last_received_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._ack_timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._was_postponed = False

    # asyncio.Protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports implement asyncio.Transport but do not inherit from it.
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=limits.SOCKET_BUFFER_BYTES)
        self._server.add(self)
        self._timer = self._server.loop.call_later(limits.PREFACE_S, self._preface_due)

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        connection = self._connection
        if connection is None:
            if self._server.delayed_hosts and self._postpone(data):
                return
            connection = self._sniff(data)
            if connection is None:
                return
            data = self._first_bytes
            self._first_bytes = b""
        self._last_received_at = self._server.loop.time()
        if self._has_backlog(connection):
            self._backlog += data
        else:
            self._process(connection, data)

    def _process(self, connection: Connection, data: bytes) -> None:
        """Processes up to one slice of input and keeps the rest as backlog."""
        if len(data) > self._slice_bytes:
            self._backlog = data[self._slice_bytes :]
            data = data[: self._slice_bytes]
        try:
            if len(data) < limits.MIN_READ_SLICE_BYTES:
                connection.feed(data)
            else:
                began = time.perf_counter()
                connection.feed(data)
                self._adjust_slice(time.perf_counter() - began)
        except Exception:
            self._abort_on_bug()
            return
        self.flush()
        if self._has_backlog(connection):
            self._update_reading()

    def _adjust_slice(self, took_s: float) -> None:
        """Adapts the slice to the cost of the client's input, which differs a thousandfold between
        a large value and a stream of keep-alives."""
        if took_s > limits.READ_SLICE_S:
            self._slice_bytes = max(self._slice_bytes // 2, limits.MIN_READ_SLICE_BYTES)
        elif 2 * took_s < limits.READ_SLICE_S:
            self._slice_bytes = min(2 * self._slice_bytes, limits.READ_SLICE_BYTES)

    def _has_backlog(self, connection: Connection) -> bool:
        """Returns whether input was left for the next event loop iteration."""
        return bool(self._backlog or connection.deferred_frames)

    def process_backlog(self) -> None:
        """Processes the next slice of the input that earlier slices have left."""
        self._is_queued = False
        connection = self._connection
        if connection is None or self._transport is None or self._closing or connection.paused:
            return
        data = b""
        if not connection.deferred_frames:
            data, self._backlog = self._backlog, b""
        self._process(connection, data)
        if not self._has_backlog(connection):
            self._update_reading()

    def _update_reading(self) -> None:
        """Resumes reading or schedules the backlog.

        Applies backpressure: while a client does not read its responses, its requests are not read
        either.
        """
        connection, transport = self._connection, self._transport
        if connection is None or transport is None:
            return
        if connection.paused or self._has_backlog(connection):
            transport.pause_reading()
            if not (connection.paused or self._is_queued):
                self._is_queued = True
                self._server.queue_backlog(self)
        else:
            transport.resume_reading()

    def connection_lost(self, _error: Exception | None) -> None:
        self._server.sockets.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        self._transport = None
        connection, self._connection = self._connection, None  # breaks a reference cycle
        if connection is not None:
            connection.close()

    def pause_writing(self) -> None:
        if self._connection is not None and self._transport is not None:
            self._connection.paused = True
            self._update_reading()

    def resume_writing(self) -> None:
        if self._connection is not None and self._transport is not None:
            self._connection.resume()
            self._update_reading()

    # Connection setup.

    def _postpone(self, data: bytes) -> bool:
        """Holds back the HTTP/2 handshake of a client that may just have been redirected."""
        transport = self._transport
        if transport is None or self._was_postponed or not data.startswith(frames.PREFACE):
            return False
        if _host(peer_name(transport)) not in self._server.delayed_hosts:
            return False
        self._was_postponed = True
        self._first_bytes += data
        transport.pause_reading()
        self._server.loop.call_later(limits.REDIRECT_DELAY_S, self._resume_handshake)
        return True

    def _resume_handshake(self) -> None:
        if self._transport is not None and not self._closing:
            self._transport.resume_reading()
            self.data_received(b"")

    def _sniff(self, data: bytes) -> Connection | None:
        """Detects the client's protocol. Returns the connection once it is known to be HTTP/2."""
        transport = self._transport
        if transport is None:
            return None
        self._first_bytes += data
        start, preface = self._first_bytes, frames.PREFACE
        if start.startswith(preface[: len(start)]):
            if len(start) < len(preface):
                return None
        elif _HTTP1_START.match(start):
            if self._server.http_protocol is not None:
                self._hand_over(transport, self._server.http_protocol)
            else:
                transport.write(_HTTP1_RESPONSE)
                self._close()
            return None
        server = self._server
        self._connection = Connection(
            server.dispatcher,
            peer_name(transport),
            clock=server.loop.time,
            on_output=self._mark,
            max_streams=server.max_streams,
            min_ping_s=server.min_ping_s,
        )
        self._connection.on_redirect = server.delay
        self._connection.extra_info = transport.get_extra_info
        self._connection.certificate_user = transport.get_extra_info("certificate_user")
        return self._connection

    def _hand_over(self, transport: asyncio.Transport, factory: ProtocolFactory) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._server.sockets.discard(self)
        protocol = factory()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        start, self._first_bytes = self._first_bytes, b""
        protocol.data_received(start)

    def _preface_due(self) -> None:
        self._timer = None
        if self._connection is None or not self._connection.established:
            self.abort()
        elif self._server.keepalive_s > 0:
            self._arm_keepalive(self._server.keepalive_s)

    # Keepalive.

    def _arm_keepalive(self, delay_s: float) -> None:
        self._timer = self._server.loop.call_later(delay_s, self._keepalive)

    def _keepalive(self) -> None:
        idle_s = self._server.loop.time() - self._last_received_at
        if idle_s < self._server.keepalive_s:
            self._arm_keepalive(self._server.keepalive_s - idle_s)
        elif self._connection is not None:
            pinged_at = self._server.loop.time()
            self._connection.ping()
            self._timer = self._server.loop.call_later(
                self._server.keepalive_timeout_s, self._ping_due, pinged_at
            )

    def _ping_due(self, pinged_at: float) -> None:
        if self._last_received_at < pinged_at:
            self.abort()
        else:
            self._arm_keepalive(self._server.keepalive_s)

    # Output.

    def _mark(self) -> None:
        if not self._marked:
            self._marked = True
            self._server.mark(self)

    def flush(self) -> None:
        """Sends all pending output in a single write."""
        self._marked = False
        connection, transport = self._connection, self._transport
        if connection is None or transport is None or self._closing:
            return
        try:
            connection.pump()
        except Exception:
            self._abort_on_bug()
            return
        if connection.delayed_ack:
            if connection.sent - connection.sent_at_ack >= limits.BDP_ACK_BYTES:
                connection.release_ack()
            elif self._ack_timer is None:
                delay_s = limits.BDP_ACK_DELAY_S
                self._ack_timer = self._server.loop.call_later(delay_s, self._ack_due)
        if connection.out:
            data = b"".join(connection.out)
            connection.flushed()
            transport.write(data)
        if connection.finished or (connection.draining and not connection.streams):
            self._close()

    def _ack_due(self) -> None:
        self._ack_timer = None
        if self._connection is not None:
            self._connection.release_ack()
            self.flush()

    def _close(self) -> None:
        """Half-closes the connection and lingers.

        Closing a socket with unread input could discard the final frames before the client reads
        them.
        """
        transport = self._transport
        if transport is None or self._closing:
            return
        self._closing = True
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._server.loop.call_later(limits.CLOSE_LINGER_S, self.abort)
        with contextlib.suppress(OSError, RuntimeError):
            transport.write_eof()

    def _abort_on_bug(self) -> None:
        log.exception(
            "closing gRPC connection after an internal error; please report this as a bug"
        )
        self.abort()

    def traffic(self) -> tuple[str, int, int] | None:
        """Returns `Connection.traffic`, or None while the protocol is unknown."""
        return None if self._connection is None else self._connection.traffic()

    # Shutdown.

    @property
    def is_busy(self) -> bool:
        """Whether any call is in flight."""
        return self._connection is not None and bool(self._connection.streams)

    def drain(self) -> None:
        """Stops accepting calls. An idle connection is closed immediately."""
        if self._connection is None:
            self.abort()
        else:
            self._connection.drain()
            self.flush()

    def sweep(self) -> None:
        """See `Connection.sweep`."""
        if self._connection is not None:
            self._connection.sweep()

    def fail_calls(self) -> None:
        """Fails all open calls and closes the connection."""
        if self._connection is not None:
            self._connection.stop()
            self.flush()
            self._close()

    def abort(self) -> None:
        """Closes the connection immediately."""
        if self._transport is not None:
            self._transport.abort()


def peer_name(transport: asyncio.Transport) -> str:
    """Returns the client's address in gRPC's format."""
    name = transport.get_extra_info("peername")
    if not isinstance(name, tuple):
        return "unix:"
    host, port = name[:2]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"
