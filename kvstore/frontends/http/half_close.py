"""Tells a client that has only closed its sending side from one that has disconnected.

Both send the same FIN. The first still expects its responses (RFC 9112, section 9.6), and the
request of the second must be canceled. They differ only in that the second resets the connection
when it receives data. While a response is late, its first bytes, which are always the same, are
therefore sent ahead, one at a time.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from kvstore.base.backoff import Backoff
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.request import Request

GRACE_S: Final = 0.5
"""How long a response may take before the first probe, and how long a stream may be silent."""
PROBE_BACKOFF: Final = 4
"""Further probes, for a client that disconnects later, follow at growing intervals."""
POLL_S: Final = 0.002
"""The first delay in waiting for a reset. It doubles up to `GRACE_S`."""
_RESPONSE_START: Final = b"HTTP/"


class Phase(Enum):
    """The state of a connection's oldest unanswered request."""

    WAITING = auto()
    """No byte of the response has been written."""
    ACQUIRING = auto()
    """The same, but the request waits for a lock, and so is probed without delay."""
    RESPONDING = auto()


async def rule_out_disconnect(request: Request) -> None:
    """Marks a lock request, and gives the probe time to cancel it if its input has already ended.

    Otherwise a client that gave up on a stalled member would get a lock that is free.
    """
    request.acquires_lock = True
    await asyncio.sleep(0)  # the end of the input is read one iteration after the request
    if request.channel.transport.has_eof:
        await asyncio.sleep(GRACE_S)


async def serve_half_closed(transport: FlowControl, inspect: Callable[[], Phase]) -> None:
    """Closes the connection once its client turns out to have disconnected.

    A response that has started cannot be probed, so it ends when it pauses, as etcd's streams do.
    """
    sock = transport.get_extra_info("socket")
    state, idle_s, probe_s = None, 0.0, 0.0
    backoff = Backoff(POLL_S, GRACE_S)
    while not transport.is_closing():
        phase = inspect()
        if sock is not None and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            transport.abort()
            return
        if state != (phase, transport.writes) or transport.is_blocked:
            state, idle_s = (phase, transport.writes), 0.0
            probe_s = 0.0 if phase is Phase.ACQUIRING else GRACE_S
        if phase is Phase.RESPONDING and idle_s > GRACE_S:
            break
        if phase is not Phase.RESPONDING and idle_s >= probe_s and not transport.is_blocked:
            transport.write_ahead(_RESPONSE_START)
            probe_s = max(GRACE_S, probe_s * PROBE_BACKOFF)
            backoff.reset()
        delay_s = backoff.next_s()
        await asyncio.sleep(delay_s)
        idle_s += delay_s  # not the clock, so that a stall of this member is not counted
    transport.close()
