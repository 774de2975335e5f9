"""DNS over UDP, processing many datagrams per event loop iteration within the time budget.

The socket is read directly, because asyncio's transports read only one datagram per iteration.
While the budget is exhausted, datagrams wait in the kernel's queue, which drops and counts any
overflow.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from functools import partial
from time import perf_counter
from typing import Any

from kvstore.frontends.dns.limits import QUERY_BYTES_MAX, TIME_SLICE_S
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.responder import Deferred, Responder
from kvstore.frontends.dns.time_budget import TimeBudget

__all__ = ("UdpEndpoint",)

_LOG = logging.getLogger(__name__)
_ANCILLARY_BYTES = 128
_IP_PKTINFO = 8  # Linux value; the socket module lacks this constant in Python 3.11
_WILDCARDS = ("0.0.0.0", "::")


class UdpEndpoint:
    """Serves DNS on a bound socket, which it owns."""

    def __init__(
        self, bound: socket.socket, responder: Responder, budget: TimeBudget, counts: DnsCounters
    ) -> None:
        self.socket = bound
        self._responder = responder
        self._budget = budget
        self._counts = counts
        self._pause: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._is_wildcard = bound.getsockname()[0] in _WILDCARDS

    def start(self) -> None:
        self.socket.setblocking(False)
        if self._is_wildcard:
            _enable_pktinfo(self.socket)
        self._loop.add_reader(self.socket, self._readable)

    def stop(self) -> None:
        """Stops reading and closes the socket."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self.socket)
        self.socket.close()

    def _readable(self) -> None:
        if self._throttle():
            return
        started = now = perf_counter()
        observe = self._counts.observe_latency
        one = self._process_one_wildcard if self._is_wildcard else self._process_one
        while now - started < TIME_SLICE_S:
            try:
                if not one():
                    break
            except Exception:
                self._counts.drops["error"] += 1
                _LOG.exception("cannot process DNS query; please report this bug")
            previous, now = now, perf_counter()
            observe(now - previous)
        self._budget.spend(perf_counter() - started)
        self._throttle()

    def _throttle(self) -> bool:
        """Pauses reading if the budget is exhausted, and returns whether it did."""
        wait_s = self._budget.wait_s()
        if wait_s:
            self._loop.remove_reader(self.socket)
            self._pause = self._loop.call_later(wait_s, self._resume)
        return wait_s > 0

    def _resume(self) -> None:
        self._pause = None
        self._loop.add_reader(self.socket, self._readable)

    def _process_one(self) -> bool:
        """Processes one datagram. Returns False if there is none."""
        try:
            message, sender = self.socket.recvfrom(QUERY_BYTES_MAX)
        except OSError:
            return False
        response = self._responder.respond(message, udp=True, client=sender[0])
        if type(response) is bytes:
            try:
                self.socket.sendto(response, sender)
            except OSError:
                self._counts.drops["send"] += 1
        elif response is not None:
            self._defer(response, message, [], sender)
        return True

    def _process_one_wildcard(self) -> bool:
        """Like `_process_one` for a wildcard socket. Sends the response from the address that
        received the query."""
        try:
            message, ancillary, _, sender = self.socket.recvmsg(QUERY_BYTES_MAX, _ANCILLARY_BYTES)
        except OSError:
            return False
        response = self._responder.respond(message, udp=True, client=sender[0])
        if type(response) is bytes:
            self._send(response, ancillary, sender)
        elif response is not None:
            self._defer(response, message, ancillary, sender)
        return True

    def _send(self, response: bytes, ancillary: list[Any], sender: Any) -> None:
        try:
            self.socket.sendmsg([response], ancillary, 0, sender)
        except OSError:
            self._counts.drops["send"] += 1

    def _defer(self, deferred: object, message: bytes, ancillary: list[Any], sender: Any) -> None:
        assert isinstance(deferred, Deferred)
        retry = partial(self._retry, message, ancillary, sender)
        self._responder.when_loaded(deferred, retry)

    def _retry(self, message: bytes, ancillary: list[Any], sender: Any) -> None:
        if self.socket.fileno() < 0:
            return
        response = self._responder.respond(message, udp=True, client=sender[0])
        if isinstance(response, bytes):
            self._send(response, ancillary, sender)
        elif response is not None:
            self._defer(response, message, ancillary, sender)


def _enable_pktinfo(bound: socket.socket) -> None:
    """Enables packet info, so that each datagram's destination address can be passed to
    `sendmsg`."""
    with contextlib.suppress(OSError):
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            bound.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
