"""What one stream has to send: messages as far as the windows allow, then trailers."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from typing import Final

from kvstore.doors.grpc.http2 import limits, responses
from kvstore.doors.grpc.http2.flow import MAX_WINDOW
from kvstore.doors.grpc.http2.frames import MAX_FRAME, data_head
from kvstore.doors.grpc.http2.output import Output, Verdict
from kvstore.errors import EtcdError

__all__ = ("Sender", "SendingStream")

_WHOLE: Final = struct.Struct(">BHHLBL")
"""The head of a DATA frame, and the prefix of the one message in it."""


class Sender:
    """Sends at once as much as the windows allow, and queues the rest. Queued messages are not
    copied, so a message that many streams share is in memory once."""

    __slots__ = (
        "_closing",
        "_connection",
        "_offset",
        "_queue",
        "_stream_id",
        "delta",
        "done",
        "queued",
        "started",
    )

    def __init__(self, connection: Output, stream_id: int, delta: int = 0) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self.delta = delta
        """The stream's window relative to the initial window that the client has set. So if the
        client changes that, open streams follow by themselves, as the protocol demands."""
        self.queued = 0
        """How many bytes wait for windows."""
        self.started = False
        """Whether the response's headers were sent."""
        self.done = False
        """Whether the end of the stream was sent, or nobody is there to read it."""
        self._queue: deque[bytes] = deque()
        self._offset = 0
        self._closing: bytes | None = None

    def widen(self, increment: int) -> bool:
        """Takes a WINDOW_UPDATE of this stream. Returns False if the window becomes too large."""
        self.delta += increment
        return self.delta + self._connection.initial_window <= MAX_WINDOW

    def room(self) -> int:
        """How many bytes of DATA may leave now. There is no room unless it is above zero."""
        connection = self._connection
        if connection.paused:
            return 0
        own = connection.initial_window + self.delta
        return min(own, connection.send_window, connection.turn_left)

    def send(self, messages: Sequence[bytes]) -> int:
        """Sends or queues messages, with the headers in front of the first one.
        Returns their bytes."""
        size = sum(map(len, messages))
        if self.done or not messages:
            return size
        connection = self._connection
        if not self.started:
            self.started = True
            connection.write_headers(self._stream_id, responses.OPENING, end_stream=False)
        pack = responses.PREFIX.pack
        total = size + responses.PREFIX_BYTES * len(messages)
        if not self.queued and total <= MAX_FRAME and total <= self.room():
            self.delta -= total
            connection.sent_data(total)
            out = connection.out
            out.append(data_head(total, self._stream_id))
            for message in messages:
                out += pack(0, len(message)), message
            return size
        for message in messages:
            self._queue.append(pack(0, len(message)))
            if message:
                self._queue.append(message)
        self.queued += total
        connection.queue(total)
        if self.queued == total:
            self._write(min(self.room(), limits.TURN_BYTES))
        return size

    def send_whole(self, message: bytes) -> bool:
        """Sends a message behind earlier ones, if it fits into the windows and into one frame.
        Returns whether it did."""
        length = len(message)
        total = length + responses.PREFIX_BYTES
        connection = self._connection
        if (
            self.queued
            or self.done
            or not self.started
            or connection.paused
            or total > MAX_FRAME
            or total > connection.initial_window + self.delta
            or total > connection.send_window
            or total > connection.turn_left
        ):
            return False
        self.delta -= total
        connection.out.append(_WHOLE.pack(0, total, 0, self._stream_id, 0, length) + message)
        connection.sent_data(total)
        return True

    def finish(self, error: EtcdError | None = None) -> None:
        """Ends the stream after everything that was sent. None stands for status OK."""
        if self.done or self._closing is not None:
            return
        self._closing = responses.ending(error, started=self.started)
        if not self.queued:
            self._close()

    def abort(self, error: EtcdError) -> None:
        """Ends the stream now, even if something was still to be sent."""
        if not self.done:
            self._closing = responses.ending(error, started=self.started)
            self._forget()
            self._close()

    def drain(self) -> Verdict:
        """Sends a share of what is queued."""
        self._write(min(self.room(), limits.DRAIN_BYTES))
        if not self.queued:
            if self._closing is not None and not self.done:
                self._close()
            return Verdict.IDLE
        return self.verdict()

    def verdict(self) -> Verdict:
        """Why a stream that has more to send does not send it."""
        connection = self._connection
        if connection.initial_window + self.delta <= 0:
            return Verdict.IDLE
        return Verdict.STARVED if connection.room() <= 0 else Verdict.MORE

    def discard(self) -> None:
        """Drops everything, because nobody is there any more."""
        self.done = True
        self._forget()

    def _forget(self) -> None:
        self._connection.queue(-self.queued)
        self.queued = 0
        self._queue.clear()

    def _write(self, budget: int) -> None:
        """Sends DATA of at most `budget` bytes."""
        budget = min(budget, self.queued)
        while budget > 0:
            length = min(budget, MAX_FRAME)
            self._write_frame(length)
            budget -= length

    def _write_frame(self, length: int) -> None:
        connection, queue = self._connection, self._queue
        self.delta -= length
        self.queued -= length
        connection.queue(-length)
        connection.sent_data(length)
        out = connection.out
        out.append(data_head(length, self._stream_id))
        offset = self._offset
        while length:
            piece = queue[0]
            left = len(piece) - offset
            if left <= length:
                out.append(memoryview(piece)[offset:] if offset else piece)
                queue.popleft()
                offset = 0
                length -= left
            else:
                out.append(memoryview(piece)[offset : offset + length])
                offset += length
                length = 0
        self._offset = offset

    def _close(self) -> None:
        assert self._closing is not None
        self.done = True
        self._connection.write_headers(self._stream_id, self._closing, end_stream=True)
        self._connection.end(self._stream_id)


class SendingStream:
    """A stream that sends by a `Sender`, as its connection sees it."""

    __slots__ = ("_sender", "_stream_id", "open")

    def __init__(self, sender: Sender, stream_id: int, *, still_open: bool = True) -> None:
        self._sender = sender
        self._stream_id = stream_id
        self.open = still_open

    @property
    def delta(self) -> int:
        return self._sender.delta

    def widen(self, increment: int) -> bool:
        return self._sender.widen(increment)
