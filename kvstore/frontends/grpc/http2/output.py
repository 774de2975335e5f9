"""The write side of a connection: output batching and round-robin scheduling of streams.

Streams send DATA as far as flow control, the socket and fairness allow. A stream with data to send
is *ready* and is served by `pump`. A stream blocked by a shared resource (the connection window,
the socket buffer or the per-iteration budget) is *starved*, and becomes ready when the resource
frees up. A stream blocked by its own window is in neither set until the client sends WINDOW_UPDATE.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from itertools import islice
from typing import Protocol

from kvstore.base.memory import MEMORY, SMALL_BYTES, Reservation
from kvstore.frontends.grpc.http2 import frames, limits, responses
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.flow import DEFAULT_WINDOW
from kvstore.frontends.grpc.http2.headers import ZERO_TABLE_SIZE
from kvstore.frontends.grpc.http2.responses import unary_head, unary_tail


class SendState(IntEnum):
    """The reason why a stream stopped sending."""

    IDLE = 0
    """The stream has no data, or has exhausted its own window. A later event reschedules it."""
    STARVED = 1
    """The stream is blocked on the connection window, the socket or the time slice."""
    MORE = 2
    """The stream has used its share and has more data to send."""


class Stream(Protocol):
    """The connection's interface to an open stream."""

    open: bool
    """Whether the client may still send. The connection clears this on END_STREAM."""

    @property
    def delta(self) -> int:
        """The send window, relative to the client's initial window."""

    @property
    def responded(self) -> bool:
        """Whether the response has started."""

    def data(self, payload: bytes, size: int, end: bool) -> None:
        """Handles a DATA frame, given its payload, its flow-controlled size and its END_STREAM
        flag."""

    def half_closed(self) -> None:
        """Handles a half-close that came in a frame other than DATA."""

    def increase_window(self, increment: int) -> bool:
        """Increases the send window. Returns False if it overflows."""

    def drain(self) -> SendState:
        """Sends up to this stream's share of output."""

    def lost(self) -> None:
        """Handles a client reset or the loss of the connection. Nothing more can be sent."""

    def stop(self) -> None:
        """Fails the call because the server is shutting down."""

    def expire(self) -> None:
        """Fails the call because its deadline has passed."""


class Output:
    """The write side of a connection. `on_output` is called when output is produced and no flush is
    already due."""

    def __init__(self, on_output: Callable[[], None], peer: str = "") -> None:
        self._on_output = on_output
        self.unsent = Reservation(MEMORY.responses, peer)
        """The messages, across all streams, that have not been sent in full."""
        self.blocked: dict[int, int] = {}
        """The streams with such messages, and the size of each one's messages."""
        self.stalled: dict[int, float] = {}
        """The time since which each of those has been seen to make no progress."""
        self.streams: dict[int, Stream] = {}
        """Streams that can still send or receive."""
        self.out: list[bytes | memoryview] = []
        """Bytes waiting to be written. The socket's owner writes them and then calls `flushed`."""
        self.send_window = DEFAULT_WINDOW
        self.initial_window = DEFAULT_WINDOW
        """The connection's send window and the initial send window of a new stream."""
        self.queued_bytes = 0
        """The part of `unsent` that is not in large messages."""
        self.paused = False
        """Whether the socket's write buffer is full. Set by the socket's owner."""
        self.decompressed_bytes = 0
        """Bytes decompressed in this event loop iteration."""
        self._ready: dict[int, Stream] = {}
        self._starved: dict[int, Stream] = {}
        self.iteration_budget = limits.ITERATION_BYTES
        """DATA bytes that may still be sent in this event loop iteration."""
        self._frames_sent = 0
        self._headers_sent = 0
        self._total_window = DEFAULT_WINDOW
        """What `send_window` would be if no DATA had been sent."""
        self._busy = False
        """Whether a flush is already due, so that `on_output` need not be called."""
        self._dropped: dict[int, None] = {}
        """Streams that the server reset while the client might still be sending."""
        self._encoder_table = limits.HEADER_TABLE_BYTES
        self._table_update_pending = False

    # Interface for the socket's owner.

    def pump(self) -> None:
        """Lets ready streams send in round-robin order. Calls `on_output` if any remain."""
        self.decompressed_bytes = 0
        batch, self._ready = self._ready, {}
        if len(batch) > limits.ITERATION_STREAMS:
            items = iter(batch.items())
            batch = dict(islice(items, limits.ITERATION_STREAMS))
            self._ready = dict(items)
        self._busy = True
        while batch:
            remaining: dict[int, Stream] = {}
            for stream_id, stream in batch.items():
                state = stream.drain()
                if state is SendState.MORE:
                    remaining[stream_id] = stream
                elif state is SendState.STARVED:
                    self._starved[stream_id] = stream
            batch = remaining
        self._busy = False
        if self._ready:
            self._on_output()

    def flushed(self) -> None:
        """Clears `out` after it has been written, and resets the per-iteration budget."""
        self.out.clear()
        self.iteration_budget = limits.ITERATION_BYTES
        self._wake_starved()

    def resume(self) -> None:
        """Resumes sending after the socket's write buffer has drained."""
        self.paused = False
        self._wake_starved()

    def _wake_starved(self) -> None:
        if self._starved and self.capacity() > 0:
            self._ready |= self._starved
            self._starved.clear()
            self._notify()

    # Interface for streams.

    @property
    def congested(self) -> bool:
        """Whether so many response bytes are queued for this client that new calls must be
        rejected."""
        unsent = self.unsent
        return self.queued_bytes > limits.QUEUED_BYTES or (
            unsent.size_bytes > limits.SHARE_BYTES and unsent.share.is_overdrawn
        )

    @property
    def decompression_exhausted(self) -> bool:
        """Whether this iteration's decompression budget is exhausted, so that further requests must
        wait."""
        return self.decompressed_bytes > limits.DECOMPRESSED_BYTES

    def queue(self, count: int, large_count: int) -> None:
        """Charges `count` bytes of messages, of which `large_count` are in large ones. Both are
        negative once the messages are gone."""
        self.queued_bytes += count - large_count
        self.unsent.charge(count)

    def reset_stalled(self, now: float) -> None:
        """Resets the streams whose clients have stopped reading, if others lack that memory."""
        for stream_id, size in list(self.blocked.items()):
            if now - self.stalled.setdefault(stream_id, now) < limits.STALLED_S:
                continue
            # A stalled stream also keeps the events that are queued behind it.
            if (size > SMALL_BYTES and self.unsent.share.is_contended) or MEMORY.events.is_full:
                self.unsent.share.evictions += 1
                self.reset(stream_id, ErrorCode.ENHANCE_YOUR_CALM)

    @property
    def sent(self) -> int:
        """A counter that increases with every DATA and HEADERS frame sent."""
        return self._total_window - self.send_window + self._headers_sent

    def capacity(self) -> int:
        """Returns how many DATA bytes all streams together may send now. The result may be
        negative."""
        return 0 if self.paused else min(self.send_window, self.iteration_budget)

    def mark_ready(self, stream_id: int, stream: Stream) -> None:
        """Marks the stream as ready to send."""
        self._ready[stream_id] = stream
        self._notify()

    def reply(self, stream_id: int, delta: int, body: bytes) -> bool:
        """Sends a complete unary response if it needs only one frame and flow control allows.
        Returns whether it was sent."""
        length = len(body)
        framed = length + responses.PREFIX_BYTES
        if (
            framed > frames.MAX_FRAME
            or framed > self.send_window
            or framed > self.initial_window + delta
            or self._table_update_pending
        ):
            return False
        self.send_window -= framed
        self.out += unary_head(stream_id, length), body, unary_tail(stream_id)
        self.end(stream_id)
        return True

    def write_headers(self, stream_id: int, block: bytes, *, end_stream: bool) -> None:
        """Sends response headers or trailers."""
        if self._table_update_pending:
            self._table_update_pending = False
            block = ZERO_TABLE_SIZE + block
        self._headers_sent += 1
        self.out.append(frames.headers(stream_id, block, end_stream=end_stream))
        self._notify()

    def write_first_message(self, stream_id: int, message: bytes) -> None:
        """Appends the response headers and a message that needs only one frame. The caller must
        then call `sent_data`."""
        length = len(message)
        if self._table_update_pending:
            self.write_headers(stream_id, responses.RESPONSE_HEADERS, end_stream=False)
            head = frames.data_head(length + responses.PREFIX_BYTES, stream_id)
            self.out += head, responses.PREFIX.pack(0, length), message
        else:
            self._headers_sent += 1
            self.out += unary_head(stream_id, length), message

    def sent_data(self, length: int) -> None:
        """Accounts for a DATA frame that a stream has appended to `out`."""
        self.send_window -= length
        self.iteration_budget -= length
        self._frames_sent += 1
        if not self._busy:
            self._on_output()

    def end(self, stream_id: int) -> None:
        """Removes a stream after END_STREAM was sent, and resets it if the client is still
        sending."""
        stream = self.streams.pop(stream_id, None)
        if stream is not None and stream.open:
            self._drop(stream_id, ErrorCode.NO_ERROR)
        if not self._busy:
            self._on_output()

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Resets a stream because of a stream error."""
        stream = self.streams.pop(stream_id, None)
        if stream is not None:
            stream.lost()
        if stream is None or stream.open:
            self._drop(stream_id, code)
        else:
            self.out.append(frames.rst_stream(stream_id, code))
            self._notify()

    def send_window_update(self, stream_id: int, increment: int) -> None:
        """Sends a WINDOW_UPDATE for a stream."""
        self.out.append(frames.window_update(stream_id, increment))
        self._notify()

    def _notify(self) -> None:
        if not self._busy:
            self._on_output()

    def _drop(self, stream_id: int, code: ErrorCode) -> None:
        """Resets a stream and tolerates frames for it that are still in flight."""
        self.out.append(frames.rst_stream(stream_id, code))
        dropped = self._dropped
        dropped[stream_id] = None
        if len(dropped) > limits.DROPPED_STREAMS:
            del dropped[next(iter(dropped))]
        self._notify()
