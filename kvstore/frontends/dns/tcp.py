"""DNS over TCP. Each message has a length prefix, and clients may pipeline queries."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Sequence
from functools import partial
from time import perf_counter, sleep
from typing import cast

from kvstore.base.memory import MEMORY, Reservation
from kvstore.base.network.listeners import ConnectionListener
from kvstore.errors import EtcdError
from kvstore.frontends.dns.limits import TCP_CONNECTIONS_MAX, TCP_IDLE_S
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.time_budget import Scheduler

_LOG = logging.getLogger(__name__)
QUERY_BYTES_MIN = 12
"""Size of the DNS header. A shorter message is invalid, and the rest of the stream cannot be
trusted."""
SWEEP_S = 1.0
DEFERRED_MAX = 16
"""Maximum number of queries per connection waiting for a service to load. At the limit, reading
pauses."""


class TcpEndpoint:
    """Owns the listening sockets and their connections."""

    def __init__(
        self,
        responder: Responder,
        scheduler: Scheduler,
        counts: DnsCounters,
        *,
        idle_s: float = TCP_IDLE_S,
        connections_max: int = TCP_CONNECTIONS_MAX,
    ) -> None:
        self.responder = responder
        self.scheduler = scheduler
        self.counts = counts
        self.connections: dict[TcpConnection, None] = {}
        """Open connections, ordered from least to most recently active."""
        self._idle_s = idle_s
        self.connections_max = connections_max
        self._listener: ConnectionListener | None = None
        self._sweep: asyncio.TimerHandle | None = None

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Starts accepting connections."""
        self._listener = ConnectionListener("dns", self.connect, sockets)
        self._close_idle()  # starts the timer

    def connect(self) -> TcpConnection:
        """Creates the protocol for a new connection."""
        return TcpConnection(self)

    async def stop(self) -> None:
        """Closes all sockets immediately. Clients with pending queries fail over to another
        member."""
        if self._sweep is not None:
            self._sweep.cancel()
        if self._listener is not None:
            self._listener.close()
        for connection in list(self.connections):
            connection.abort()
        # The transports need one event loop iteration to finish closing.
        await asyncio.sleep(0)

    def _close_idle(self) -> None:
        loop = asyncio.get_running_loop()
        before = loop.time() - self._idle_s
        for connection in list(self.connections):
            if connection.active_at > before:
                break
            connection.abort()
        self._sweep = loop.call_later(min(SWEEP_S, self._idle_s), self._close_idle)


class TcpConnection(asyncio.Protocol):
    """A client connection. Reading pauses while the client is not consuming responses or its
    queries are waiting for a time slice."""

    def __init__(self, endpoint: TcpEndpoint) -> None:
        self._endpoint = endpoint
        self._buffer = bytearray()
        self._reservation = Reservation(MEMORY.requests)
        self._transport: asyncio.Transport | None = None
        self._full = False
        self._reading = True
        self._deferred = 0
        self._client = ""
        self._eof = False
        self.active_at = 0.0
        """Event loop time of the last complete query."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass it
        self._transport = cast("asyncio.Transport", transport)
        name = transport.get_extra_info("peername")
        self._client = str(name[0]) if name else ""
        if len(self._endpoint.connections) >= self._endpoint.connections_max:
            self._endpoint.counts.drops["connections"] += 1
            self._transport.abort()
            return
        self._touch()

    def connection_lost(self, exc: Exception | None) -> None:
        self._endpoint.connections.pop(self, None)
        self._transport = None
        self._buffer.clear()
        self._reservation.release()
        self._endpoint.scheduler.cancel(self._work)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _touch(self) -> None:
        self.active_at = asyncio.get_running_loop().time()
        self._endpoint.connections.pop(self, None)
        self._endpoint.connections[self] = None

    # ---- receiving -----------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._submit()
        if self._transport is not None and (self._buffer or self._reservation.size_bytes):
            try:
                self._reservation.resize(len(self._buffer))
            except EtcdError:
                self._endpoint.counts.drops["connections"] += 1
                self.abort()

    def eof_received(self) -> bool:
        # A client that half-closes still gets its responses.
        self._eof = True
        self._submit()
        return True

    def pause_writing(self) -> None:
        self._full = True

    def resume_writing(self) -> None:
        self._full = False
        self._endpoint.scheduler.defer(self._work)

    def _submit(self) -> None:
        if self._has_query():
            self._endpoint.scheduler.submit(self._work)
        self._update_transport()

    def _work(self, deadline: float) -> bool:
        """Processes buffered queries until `deadline`. Returns whether it could process more."""
        now = started = perf_counter()
        while self._may_process() and self._process_one():
            previous, now = now, perf_counter()
            self._endpoint.counts.observe_latency(now - previous)
            if now >= deadline:
                # A busy loop releases the GIL too briefly for the storage threads to take it.
                sleep(0)
                break
        if now > started and self._transport is not None:
            self._touch()
        self._update_transport()
        return self._may_process() and self._has_query()

    def _may_process(self) -> bool:
        transport = self._transport
        is_open = transport is not None and not transport.is_closing()
        return is_open and not self._full and self._deferred < DEFERRED_MAX

    def _update_transport(self) -> None:
        """Reads only while no complete query is buffered, and closes a finished connection."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        rest = self._has_query()
        if rest == self._reading and not self._eof:
            self._reading = not rest
            (transport.pause_reading if rest else transport.resume_reading)()
        if not self._buffer and self._reservation.size_bytes:
            self._reservation.release()
        if self._eof and not rest and not self._deferred:
            transport.close()

    def _has_query(self) -> bool:
        """Returns whether a complete query is buffered."""
        buffer = self._buffer
        return len(buffer) >= 2 and len(buffer) >= 2 + (buffer[0] << 8 | buffer[1])

    def _process_one(self) -> bool:
        """Processes one query. Returns False if none is complete."""
        if not self._has_query():
            return False
        buffer = self._buffer
        end = 2 + (buffer[0] << 8 | buffer[1])
        message = bytes(buffer[2:end])
        del buffer[:end]
        if len(message) < QUERY_BYTES_MIN:
            self._endpoint.counts.drops["no question"] += 1
            self.abort()
            return False
        try:
            self._respond(message)
        except Exception:
            self._endpoint.counts.drops["error"] += 1
            _LOG.exception("cannot process DNS query; please report this bug")
            self.abort()
        return True

    def _respond(self, message: bytes) -> None:
        # Reserve half of the waiting slots for local services.
        may_wait = self._deferred < DEFERRED_MAX // 2
        response = self._endpoint.responder.respond(
            message, udp=False, may_wait=may_wait, client=self._client
        )
        if isinstance(response, bytes):
            self._write(response)
        elif response is not None and self._endpoint.responder.when_loaded(
            response, partial(self._retry, message)
        ):
            self._deferred += 1

    def _retry(self, message: bytes) -> None:
        self._deferred -= 1
        if self._transport is not None:
            self._respond(message)
            self._endpoint.scheduler.defer(self._work)

    def _write(self, response: bytes) -> None:
        if self._transport is not None:
            self._transport.write(len(response).to_bytes(2, "big") + response)
