"""Flow control for the responses of all HTTP listeners, which are charged until they are sent.

A large write is queued without a copy and passed on in chunks as the client reads, so clients that
get the same body share it. A connection is *blocked* while it has unsent bytes.

A response cannot be rejected once it has started. Memory is therefore reclaimed by closing
connections. The fuller the account's share for responses is, the less time a client has to show
that it is reading.
"""

from __future__ import annotations

import asyncio
import fcntl
import sys
import termios
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final, cast

from kvstore.base.memory import MEMORY

SMALL_BYTES: Final = 64 * 1024
"""Writes up to this size bypass the queue while the connection is not blocked."""
CORKED_BYTES: Final = 4 * 1024
"""The most that a corked connection holds back."""
CHUNK_BYTES: Final = 32 * 1024
"""The most that is passed at once to a transport that copies it, such as TLS."""
FIRST_BYTES: Final = 1024 * 1024
ITERATION_BYTES: Final = 128 * 1024
"""What a write sends immediately, and what each later event loop iteration sends."""
# These three are not `Final`, so that tests can shorten them in the compiled build too.
SAMPLE_S = 0.5
"""The interval at which the progress of a blocked connection is measured."""
BLOCKED_S = 10.0
"""The time until the deadline of a connection that has just become blocked."""
READING_S = 60.0
"""The same for a client that has been seen reading. TCP reveals slow reading only in large
steps."""
UNREAD_BYTES: Final = 192 * 1024
"""More than a client's kernel accepts by itself. It enlarges its buffer only for a client that
reads, and the larger the buffer is, the less often TCP reveals further reading."""

Buffer = bytes | bytearray | memoryview


class ResponseBudget:
    """The memory that the blocked connections of this process keep in use."""

    def __init__(self) -> None:
        self.bytes = 0
        self.closed = 0
        """The number of connections that were closed to reclaim memory."""
        self.blocked: dict[FlowControl, None] = {}
        self._holders: Counter[int] = Counter()

    def charge(self, count: int) -> None:
        """Adds to the total, and to the member's account."""
        self.bytes += count
        MEMORY.responses.add(count)

    def hold(self, body: Buffer) -> None:
        """Charges a body, unless another connection holds it already."""
        self.charge(0 if id(body) in self._holders else len(body))
        self._holders[id(body)] += 1

    def release(self, body: Buffer) -> None:
        """Reverses one call of `hold`."""
        self._holders[id(body)] -= 1
        if not self._holders[id(body)]:
            del self._holders[id(body)]
            self.charge(-len(body))

    def enforce(self) -> None:
        """Closes connections, earliest deadline first, while they alone exceed the share."""
        if self.bytes > MEMORY.responses.limit_bytes:
            # The last one is spared, so that a response of any size can be sent.
            for connection in sorted(self.blocked, key=attrgetter("deadline"))[:-1]:
                if self.bytes > MEMORY.responses.limit_bytes:
                    connection.evict()


RESPONSE_BUDGET: Final = ResponseBudget()


class FlowControl(asyncio.Protocol):
    """A protocol to the socket, TLS or HTTP/2 stream below, and a transport to HTTP above.

    A compiled class cannot also inherit from `asyncio.Transport`, so it only has its methods.
    """

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._queue: deque[memoryview] = deque()
        self._held: list[Buffer] = []
        self._buffered = 0
        """The bytes in the lower transport's buffer that have been charged."""
        self._full = self._closing = self.has_eof = False
        self._timer: asyncio.TimerHandle | None = None
        """Set while the connection is blocked."""
        self._written_early = 0
        self._corked: bytes | None = None
        """The writes since `cork`, or None if writes are passed on."""
        self.writes = 0
        """The number of calls of `write`."""
        self.deadline = 0.0
        self.source_bytes = 0
        """The size of the data from which the current handler generates its writes. The handler
        has reserved it, but closing the connection frees it."""
        self._held_source_bytes = 0
        self._passed = 0
        """The bytes passed to the lower transport."""
        self._read_until = 0.0
        """The time until which the client counts as reading."""

    # Protocol interface, called by the lower transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        lower = self._lower = cast("asyncio.Transport", transport)
        self._copies = not type(lower).__module__.startswith("uvloop")  # it keeps a reference
        lower.set_write_buffer_limits(high=0)  # so that no unsent byte escapes the budget
        self._protocol.connection_made(self.as_transport())

    def data_received(self, data: Any) -> None:
        self._protocol.data_received(data)

    def eof_received(self) -> bool:
        self.has_eof = True
        self._lower.pause_reading()  # TLS reports the end of its input before the socket does
        if not self._protocol.eof_received():
            self.close()
        return True

    def pause_writing(self) -> None:
        self._full = True
        self._block()

    def resume_writing(self) -> None:
        self._full = False
        asyncio.get_running_loop().call_soon(self._send, ITERATION_BYTES)

    def connection_lost(self, error: Exception | None) -> None:
        self._release()
        self._closing = True
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # breaks a reference cycle
        protocol.connection_lost(error)

    # Transport interface, called by HTTP.

    def as_transport(self) -> asyncio.Transport:
        """Returns this object, for code that takes any transport."""
        return cast("asyncio.Transport", self)

    def write(self, data: Buffer) -> None:
        if self._closing:
            return
        self.writes += 1
        if self._written_early:
            data, self._written_early = memoryview(data)[self._written_early :], 0
        if self._corked is not None:
            if len(self._corked) + len(data) <= CORKED_BYTES:
                self._corked += data
                return
            self._uncork()
        if self._timer is None and len(data) <= SMALL_BYTES:
            self._passed += len(data)
            self._lower.write(data)
            return
        self._queue.append(memoryview(data))
        if self._timer is None:
            self._send(FIRST_BYTES)
        else:
            self._hold(self._queue[-1])
            RESPONSE_BUDGET.enforce()

    def writelines(self, parts: Iterable[Buffer]) -> None:
        self.write(b"".join(parts))

    def cork(self) -> None:
        """Joins the small writes of this event loop iteration, to save system calls."""
        if self._timer is None and self._corked is None:
            self._corked = b""
            asyncio.get_running_loop().call_soon(self._uncork)

    def _uncork(self) -> None:
        data, self._corked = self._corked, None
        if data and not self._lower.is_closing():
            self._lower.write(data)

    def write_ahead(self, start: bytes) -> None:
        """Sends one more byte of `start`, with which the next `write` must begin, ahead of it."""
        self._uncork()
        if self._written_early < len(start):
            self._written_early += 1
            self._lower.write(start[self._written_early - 1 : self._written_early])

    @property
    def is_blocked(self) -> bool:
        """Whether there are unsent bytes."""
        return self._timer is not None

    def is_closing(self) -> bool:
        return self._lower.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._lower.get_extra_info(name, default)

    def pause_reading(self) -> None:
        self._lower.pause_reading()

    def resume_reading(self) -> None:
        self._lower.resume_reading()

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def close(self) -> None:
        self._uncork()
        self._closing = True
        if not self._queue:
            self._lower.close()

    def abort(self) -> None:
        self._uncork()
        self._release()
        self._closing = True
        self._lower.abort()

    def evict(self) -> None:
        """Closes the connection to reclaim its memory."""
        RESPONSE_BUDGET.closed += 1
        MEMORY.responses.evictions += 1
        self.abort()

    # The queue.

    def _send(self, size: int) -> None:
        """Passes on about `size` bytes, and then blocks or unblocks the connection."""
        queue, lower = self._queue, self._lower
        step = CHUNK_BYTES if self._copies else size
        while size > 0 and queue and not self._full and not lower.is_closing():
            chunk, queue[0] = queue[0][:step], queue[0][step:]
            size -= len(chunk)
            self._passed += len(chunk)
            lower.write(chunk)
            if queue and not queue[0]:  # only now, so that the body is charged if the write blocks
                queue.popleft()
        if lower.is_closing() or self._full:
            return
        if queue:
            self._block()
            asyncio.get_running_loop().call_soon(self._send, ITERATION_BYTES)
        elif self._timer is not None:
            self._release()
            self._protocol.resume_writing()
            if self._closing:
                lower.close()

    def _block(self) -> None:
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(SAMPLE_S, self._sample, None)
            self.deadline = max(self.deadline, loop.time() + BLOCKED_S)
            RESPONSE_BUDGET.blocked[self] = None
            self._held_source_bytes = self.source_bytes
            RESPONSE_BUDGET.bytes += self.source_bytes
            for each in self._queue:
                self._hold(each)
            self._protocol.pause_writing()
        is_part_of_body = self._queue and not self._copies
        self._charge_buffer(0 if is_part_of_body else self._lower.get_write_buffer_size())
        RESPONSE_BUDGET.enforce()

    def _hold(self, view: memoryview) -> None:
        """Charges the whole body, because any part of it keeps it in memory."""
        self._held.append(cast("Buffer", view.obj))
        RESPONSE_BUDGET.hold(self._held[-1])

    def _charge_buffer(self, size: int) -> None:
        RESPONSE_BUDGET.charge(size - self._buffered)
        self._buffered = size

    def _release(self) -> None:
        self._queue.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            del RESPONSE_BUDGET.blocked[self]
            self._charge_buffer(0)
            RESPONSE_BUDGET.bytes -= self._held_source_bytes
            while self._held:
                RESPONSE_BUDGET.release(self._held.pop())

    def _sample(self, previous: object) -> None:
        """Extends the deadline if the client has read something, and otherwise enforces it.

        The first sample is not compared, because the client's kernel accepts data at first.
        """
        loop, lower = asyncio.get_running_loop(), self._lower
        buffered, in_kernel = lower.get_write_buffer_size(), _kernel_queue(lower)
        progress = sum(map(len, self._queue)), buffered, in_kernel
        self._timer = loop.call_later(SAMPLE_S, self._sample, progress)
        if previous is None:
            has_read = in_kernel is not None and self._passed - buffered - in_kernel > UNREAD_BYTES
        else:
            has_read = previous != progress
        if has_read:
            self.deadline = self._read_until = loop.time() + READING_S
        elif previous is not None and self._must_close(loop.time()):
            self.evict()

    def _must_close(self, now: float) -> bool:
        """Returns whether the member needs the memory of a connection that made no progress."""
        share = MEMORY.responses
        if now > self._read_until and (
            share.waiting or 3 * share.used_bytes > 2 * share.limit_bytes
        ):
            return True
        return now > self.deadline and (
            3 * share.used_bytes > share.limit_bytes or MEMORY.events.is_full
        )


def _kernel_queue(transport: asyncio.Transport) -> int | None:
    """Returns the length of the socket's send queue, if the system reports it.

    The queue holds megabytes, and the socket becomes writable only when a third of it is free.
    """
    sock: Any = transport.get_extra_info("socket")
    with suppress(OSError, ValueError, AttributeError):
        return int.from_bytes(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return None
