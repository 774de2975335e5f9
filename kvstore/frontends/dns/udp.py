"""DNS over UDP, processing many datagrams per event loop iteration in the scheduler's slices.

The socket is read directly, because asyncio's transports read only one datagram per iteration.
Between slices, datagrams wait in the kernel's queue, which drops and counts any overflow.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from functools import partial
from time import perf_counter
from typing import Any

from kvstore.base.network.datagrams import Ancillary, DatagramSocket
from kvstore.frontends.dns.limits import QUERY_BYTES_MAX, UDP_BATCH_MAX
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.time_budget import Scheduler

_LOG = logging.getLogger(__name__)


class UdpEndpoint:
    """Serves DNS on a bound socket, which it owns."""

    def __init__(
        self, bound: socket.socket, responder: Responder, scheduler: Scheduler, counts: DnsCounters
    ) -> None:
        self.socket = bound
        self._responder = responder
        self._scheduler = scheduler
        self._counts = counts
        self._paused = False
        self._loop = asyncio.get_running_loop()
        self._datagrams = DatagramSocket(bound)

    def start(self) -> None:
        self._loop.add_reader(self.socket, self._readable)

    def stop(self) -> None:
        """Stops reading and closes the socket."""
        self._scheduler.cancel(self._work)
        self._loop.remove_reader(self.socket)
        self.socket.close()

    def _readable(self) -> None:
        self._scheduler.submit(self._work)
        if self._scheduler.paused:
            # The socket stays readable, which would keep the event loop spinning.
            self._paused = True
            self._loop.remove_reader(self.socket)

    def _work(self, deadline: float) -> bool:
        """Processes datagrams until `deadline`. Returns False if there are no more."""
        if self._paused:
            self._paused = False
            self._loop.add_reader(self.socket, self._readable)
        while self._process_batch(deadline):
            if perf_counter() >= deadline:
                return True
        return False

    def _process_batch(self, deadline: float) -> bool:
        """Answers a few datagrams and then sends the responses together, which wakes a busy client
        less often. Returns False if there are no more."""
        responses: list[tuple[bytes, Ancillary, Any, float]] = []
        has_more = True
        read_at = perf_counter()
        for _ in range(UDP_BATCH_MAX):
            try:
                message, ancillary, sender = self._datagrams.receive(QUERY_BYTES_MAX)
            except OSError:
                has_more = False
                break
            try:
                response = self._responder.respond(message, udp=True, client=sender[0])
                if isinstance(response, bytes):
                    responses.append((response, ancillary, sender, read_at))
                elif response is not None:
                    self._defer(response, message, ancillary, sender)
            except Exception:
                self._counts.drops["error"] += 1
                _LOG.exception("cannot process DNS query; please report this bug")
            read_at = perf_counter()
            if read_at >= deadline:
                break
        observe = self._counts.observe_latency
        for data, ancillary, sender, read_at in responses:
            self._send(data, ancillary, sender)
            observe(perf_counter() - read_at)
        return has_more

    def _send(self, response: bytes, ancillary: Ancillary, sender: Any) -> None:
        try:
            self._datagrams.send(response, ancillary, sender)
        except OSError:
            self._counts.drops["send"] += 1

    def _defer(self, deferred: Deferred, message: bytes, ancillary: Ancillary, sender: Any) -> None:
        retry = partial(self._retry, message, ancillary, sender)
        self._responder.when_loaded(deferred, retry)

    def _retry(self, message: bytes, ancillary: Ancillary, sender: Any) -> None:
        if self.socket.fileno() < 0:
            return
        response = self._responder.respond(message, udp=True, client=sender[0])
        if isinstance(response, bytes):
            self._send(response, ancillary, sender)
        elif response is not None:
            self._defer(response, message, ancillary, sender)
