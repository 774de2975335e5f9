"""The send queue of one stream: flow-controlled messages, then trailers."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable
from typing import Final

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.http2 import limits, responses
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.flow import MAX_WINDOW
from kvstore.frontends.grpc.http2.frames import MAX_FRAME, data_head
from kvstore.frontends.grpc.http2.output import Output, SendState

_SINGLE_MESSAGE_HEAD: Final = struct.Struct(">BHHLBL")
"""A DATA frame header followed by the prefix of its single message."""


class Sender:
    """Sends as much as flow control allows and queues the rest.

    Queued messages are not copied, so a message shared by many streams is stored only once.
    """

    __slots__ = (
        "_connection",
        "_final_block",
        "_held",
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
        """The stream's window, relative to the client's initial window size.

        Storing the difference adjusts open streams automatically when that setting changes, as the
        protocol requires.
        """
        self.queued = 0
        """Bytes blocked by flow control."""
        self.started = False
        """Whether the response headers were sent."""
        self.done = False
        """Whether END_STREAM was sent or the client has disconnected."""
        self._queue: deque[bytes] = deque()
        self._held = 0
        """The size of `_queue`. A message stays in memory until its last byte is sent."""
        self._offset = 0
        self._final_block: bytes | None = None

    def increase_window(self, increment: int) -> bool:
        """Applies a WINDOW_UPDATE for this stream. Returns False if the window overflows."""
        self.delta += increment
        return self.delta + self._connection.initial_window <= MAX_WINDOW

    def capacity(self) -> int:
        """Returns how many DATA bytes may be sent now. The result may be negative."""
        connection = self._connection
        if connection.paused:
            return 0
        stream_window = connection.initial_window + self.delta
        # The compiled build inlines `min` only for two arguments.
        return min(stream_window, min(connection.send_window, connection.iteration_budget))

    def send(self, messages: list[bytes]) -> int:
        """Sends or queues messages, preceded by the response headers if needed. Returns their total
        size."""
        size = 0
        for message in messages:
            size += len(message)
        if self.done or not messages:
            return size
        connection = self._connection
        if not self.started:
            self.started = True
            connection.write_headers(self._stream_id, responses.RESPONSE_HEADERS, end_stream=False)
        pack = responses.PREFIX.pack
        total = size + responses.PREFIX_BYTES * len(messages)
        if not self.queued and total <= MAX_FRAME and total <= self.capacity():
            self.delta -= total
            connection.sent_data(total)
            out = connection.out
            out.append(data_head(total, self._stream_id))
            for message in messages:
                out.append(pack(0, len(message)))
                out.append(message)
            return size
        for message in messages:
            self._queue.append(pack(0, len(message)))
            if message:
                self._queue.append(message)
        self._enqueued(total, self._large_bytes(messages, size))
        return size

    def _large_bytes(self, messages: Iterable[bytes], size: int) -> int:
        """Returns how many of the `size` bytes of `messages` are in large ones."""
        modest = self._connection.unsent.share.modest_bytes
        if size <= modest:
            return 0
        return sum([len(each) for each in messages if len(each) > modest])

    def _hold(self, count: int, large_count: int) -> None:
        """Charges or returns the memory of whole messages; see `Output.queue`."""
        connection = self._connection
        self._held += count
        if self._held:
            connection.blocked[self._stream_id] = self._held
        else:
            connection.blocked.pop(self._stream_id, None)
            connection.stalled.pop(self._stream_id, None)
        connection.queue(count, large_count)

    def _enqueued(self, count: int, large_count: int) -> None:
        """Accounts for bytes that were added to the queue, and sends them if none are ahead."""
        self.queued += count
        self._hold(count, large_count)
        if self.queued == count:
            self._write(min(self.capacity(), limits.ITERATION_BYTES))

    def try_send(self, message: bytes) -> bool:
        """Fast path: sends a message if it needs only one frame, nothing is queued and flow control
        allows. Returns whether it was sent."""
        length = len(message)
        total = length + responses.PREFIX_BYTES
        connection = self._connection
        if (
            self.queued
            or self.done
            or connection.paused
            or total > MAX_FRAME
            or total > connection.initial_window + self.delta
            or total > connection.send_window
            or total > connection.iteration_budget
        ):
            return False
        self.delta -= total
        if self.started:
            connection.out.append(
                _SINGLE_MESSAGE_HEAD.pack(0, total, 0, self._stream_id, 0, length) + message
            )
        else:
            self.started = True
            connection.write_first_message(self._stream_id, message)
        connection.sent_data(total)
        return True

    def finish(self, error: EtcdError | None = None) -> None:
        """Closes the stream after all queued messages have been sent. None means status OK."""
        if self.done or self._final_block is not None:
            return
        self._final_block = responses.final_block(error, started=self.started)
        if not self.queued:
            self._close()

    def abort(self, error: EtcdError) -> None:
        """Closes the stream immediately, discarding queued messages."""
        if not self.done:
            self._final_block = responses.final_block(error, started=self.started)
            self._clear_queue()
            self._close()

    def cancel(self) -> None:
        """Resets the stream, without trailers."""
        self._connection.reset(self._stream_id, ErrorCode.CANCEL)

    def drain(self) -> SendState:
        """Sends up to one share of the queued bytes."""
        self._write(min(self.capacity(), limits.DRAIN_BYTES))
        if not self.queued:
            if self._final_block is not None and not self.done:
                self._close()
            return SendState.IDLE
        return self.send_state()

    def send_state(self) -> SendState:
        """Returns the reason why a stream with queued data has stopped sending."""
        connection = self._connection
        if connection.initial_window + self.delta <= 0:
            return SendState.IDLE
        return SendState.STARVED if connection.capacity() <= 0 else SendState.MORE

    def discard(self) -> None:
        """Drops all queued data because the client has disconnected."""
        self.done = True
        if self.queued:
            self._clear_queue()

    def _clear_queue(self) -> None:
        self._hold(-self._held, -self._large_bytes(self._queue, self._held))
        self.queued = 0
        self._queue.clear()

    def _write(self, budget: int) -> None:
        """Sends DATA of at most `budget` bytes."""
        budget = min(budget, self.queued)
        if budget > 0 and self._connection.stalled:
            self._connection.stalled.pop(self._stream_id, None)
        while budget > 0:
            length = min(budget, MAX_FRAME)
            self._write_frame(length)
            budget -= length

    def _write_frame(self, length: int) -> None:
        connection, queue = self._connection, self._queue
        self.delta -= length
        self.queued -= length
        connection.sent_data(length)
        out = connection.out
        out.append(data_head(length, self._stream_id))
        offset = self._offset
        modest = connection.unsent.share.modest_bytes
        sent = large = 0
        while length:
            chunk = queue[0]
            remaining = len(chunk) - offset
            if remaining <= length:
                out.append(memoryview(chunk)[offset:] if offset else chunk)
                queue.popleft()
                sent += len(chunk)
                large += len(chunk) if len(chunk) > modest else 0
                offset = 0
                length -= remaining
            else:
                out.append(memoryview(chunk)[offset : offset + length])
                offset += length
                length = 0
        self._offset = offset
        if sent:
            self._hold(-sent, -large)

    def _close(self) -> None:
        assert self._final_block is not None
        self.done = True
        self._connection.write_headers(self._stream_id, self._final_block, end_stream=True)
        self._connection.end(self._stream_id)


class SendingStream:
    """Base class of streams that send through a `Sender`."""

    __slots__ = ("_sender", "_stream_id", "open")

    def __init__(self, sender: Sender, stream_id: int, *, still_open: bool = True) -> None:
        self._sender = sender
        self._stream_id = stream_id
        self.open = still_open

    @property
    def delta(self) -> int:
        return self._sender.delta

    @property
    def responded(self) -> bool:
        return self._sender.started

    def increase_window(self, increment: int) -> bool:
        return self._sender.increase_window(increment)

    def stop(self) -> None:
        self._sender.cancel()

    def expire(self) -> None:
        """Does nothing, unless a subclass enforces a deadline."""
