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

from kvstore.doors.dns.budget import Budget
from kvstore.doors.dns.counts import Counts
from kvstore.doors.dns.limits import QUERY_BYTES_MAX, TURN_S
from kvstore.doors.dns.responder import Later, Responder

__all__ = ("UdpEndpoint",)

_LOG = logging.getLogger(__name__)
_ANCILLARY_BYTES = 128
_IP_PKTINFO = 8  # Linux value; the socket module lacks this constant in Python 3.11
_ANYWHERE = ("0.0.0.0", "::")


class UdpEndpoint:
    """Serves DNS on a bound socket, which it owns."""

    def __init__(
        self, bound: socket.socket, responder: Responder, budget: Budget, counts: Counts
    ) -> None:
        self.socket = bound
        self._responder = responder
        self._budget = budget
        self._counts = counts
        self._pause: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._everywhere = bound.getsockname()[0] in _ANYWHERE

    def start(self) -> None:
        self.socket.setblocking(False)
        if self._everywhere:
            _tell_destinations(self.socket)
        self._loop.add_reader(self.socket, self._readable)

    def stop(self) -> None:
        """Stops reading and closes the socket."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self.socket)
        self.socket.close()

    def _readable(self) -> None:
        if self._pauses():
            return
        began = now = perf_counter()
        took = self._counts.took
        one = self._one_from_anywhere if self._everywhere else self._one
        while now - began < TURN_S:
            try:
                if not one():
                    break
            except Exception:
                self._counts.drops["error"] += 1
                _LOG.exception("cannot process DNS query; please report this bug")
            then, now = now, perf_counter()
            took(now - then)
        self._budget.spend(perf_counter() - began)
        self._pauses()

    def _pauses(self) -> bool:
        """Pauses reading if the budget is exhausted, and returns whether it did."""
        wait_s = self._budget.wait_s()
        if wait_s:
            self._loop.remove_reader(self.socket)
            self._pause = self._loop.call_later(wait_s, self._resume)
        return wait_s > 0

    def _resume(self) -> None:
        self._pause = None
        self._loop.add_reader(self.socket, self._readable)

    def _one(self) -> bool:
        """Processes one datagram. Returns False if there is none."""
        try:
            message, sender = self.socket.recvfrom(QUERY_BYTES_MAX)
        except OSError:
            return False
        answer = self._responder.respond(message, udp=True, client=sender[0])
        if type(answer) is bytes:
            try:
                self.socket.sendto(answer, sender)
            except OSError:
                self._counts.drops["send"] += 1
        elif answer is not None:
            self._later(answer, message, [], sender)
        return True

    def _one_from_anywhere(self) -> bool:
        """Like `_one` for a wildcard socket. Sends the response from the address that received the
        query."""
        try:
            message, ancillary, _, sender = self.socket.recvmsg(QUERY_BYTES_MAX, _ANCILLARY_BYTES)
        except OSError:
            return False
        answer = self._responder.respond(message, udp=True, client=sender[0])
        if type(answer) is bytes:
            self._send(answer, ancillary, sender)
        elif answer is not None:
            self._later(answer, message, ancillary, sender)
        return True

    def _send(self, answer: bytes, ancillary: list[Any], sender: Any) -> None:
        try:
            self.socket.sendmsg([answer], ancillary, 0, sender)
        except OSError:
            self._counts.drops["send"] += 1

    def _later(self, later: object, message: bytes, ancillary: list[Any], sender: Any) -> None:
        assert isinstance(later, Later)
        again = partial(self._again, message, ancillary, sender)
        self._responder.when_read(later, again)

    def _again(self, message: bytes, ancillary: list[Any], sender: Any) -> None:
        if self.socket.fileno() < 0:
            return
        answer = self._responder.respond(message, udp=True, client=sender[0])
        if isinstance(answer, bytes):
            self._send(answer, ancillary, sender)
        elif answer is not None:
            self._later(answer, message, ancillary, sender)


def _tell_destinations(bound: socket.socket) -> None:
    """Enables packet info, so that each datagram's destination address can be passed to
    `sendmsg`."""
    with contextlib.suppress(OSError):
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            bound.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
