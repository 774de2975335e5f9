"""What a connection sends: its output gathers over a loop turn, and its streams add to it in turn.

Streams put DATA out as far as the client's windows, the socket and fairness allow. A stream
that has something to send is *ready*, and gets its turn in `pump`. If something that all
streams share prevents it (the connection's window, a full socket, a long turn), it is
*starved*, and becomes ready again when that changes. If its own window is used up, it is
neither until the client widens that.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from itertools import islice
from typing import Protocol

from kvstore.doors.grpc.http2 import frames, limits, responses
from kvstore.doors.grpc.http2.errors import ErrorCode
from kvstore.doors.grpc.http2.flow import DEFAULT_WINDOW
from kvstore.doors.grpc.http2.headers import EMPTY_THE_TABLE
from kvstore.doors.grpc.http2.kept_bytes import Load
from kvstore.doors.grpc.http2.responses import unary_head, unary_tail

__all__ = ("Output", "Stream", "Verdict")


class Verdict(IntEnum):
    """The reason why a stream stopped sending."""

    IDLE = 0
    """The stream has no data, or has exhausted its own window. A later event reschedules it."""
    STARVED = 1
    """The stream is blocked on the connection window, the socket or the time slice."""
    MORE = 2
    """The stream has used its share and has more data to send."""


class Stream(Protocol):
    """An open stream, as its connection sees it."""

    open: bool
    """The client may still send. The connection's caller clears this when END_STREAM arrives."""

    @property
    def delta(self) -> int:
        """The send window, relative to the client's initial window."""

    def data(self, payload: bytes, size: int, end: bool) -> None:
        """Takes DATA: its payload, what it counts in windows, and whether it is the last."""

    def ended(self) -> None:
        """The client has closed its half by a frame without DATA."""

    def widen(self, increment: int) -> bool:
        """Widens the send window. Returns False if it becomes too large."""

    def drain(self) -> Verdict:
        """Sends what it can, because it is this stream's turn."""

    def lost(self) -> None:
        """The client has reset the stream, or the connection is gone. Nothing
        can be sent any more."""

    def stop(self) -> None:
        """The server stops, so the call fails."""

    def expire(self) -> None:
        """Its deadline has passed."""


class Output:
    """The sending half of a connection. `on_output` is called if output appears at a time when the
    owner of the socket would not look for it anyway."""

    def __init__(self, on_output: Callable[[], None], load: Load | None = None) -> None:
        self._on_output = on_output
        self.load = load or Load()
        self.streams: dict[int, Stream] = {}
        """Streams on which we have something to send, or may get something."""
        self.out: list[bytes | memoryview] = []
        """The bytes that are to be written. The owner of the socket empties it by `taken`."""
        self.send_window = DEFAULT_WINDOW
        self.initial_window = DEFAULT_WINDOW
        """Send windows: that of the connection, and that of a stream that has just begun."""
        self.queued_bytes = 0
        """How many response bytes of all streams wait for windows."""
        self.paused = False
        """The socket takes no more. Its owner sets this."""
        self.expanded = 0
        """To how many bytes compressed requests have expanded in this turn."""
        self._ready: dict[int, Stream] = {}
        self._starved: dict[int, Stream] = {}
        self.turn_left = limits.TURN_BYTES
        """How many bytes of DATA may still leave in this loop turn."""
        self._frames_sent = 0
        self._headers_sent = 0
        self._widened = DEFAULT_WINDOW
        """What `send_window` would be if no DATA had been sent."""
        self._busy = False
        """The owner of the socket is about to look, so output needs no announcement."""
        self._dropped: dict[int, None] = {}
        """Streams that we have reset while the client might still be sending."""
        self._encoder_table = limits.HEADER_TABLE_BYTES
        self._table_notice = False

    # Methods for the owner of the socket.

    def pump(self) -> None:
        """Lets streams put out what they have, each a share in turn. Announces it if
        something is left."""
        self.expanded = 0
        batch, self._ready = self._ready, {}
        if len(batch) > limits.TURN_STREAMS:
            items = iter(batch.items())
            batch = dict(islice(items, limits.TURN_STREAMS))
            self._ready = dict(items)
        self._busy = True
        while batch:
            again: dict[int, Stream] = {}
            for stream_id, stream in batch.items():
                verdict = stream.drain()
                if verdict is Verdict.MORE:
                    again[stream_id] = stream
                elif verdict is Verdict.STARVED:
                    self._starved[stream_id] = stream
            batch = again
        self._busy = False
        if self._ready:
            self._on_output()

    def taken(self) -> None:
        """`out` was written, so a new turn begins."""
        self.out.clear()
        self.turn_left = limits.TURN_BYTES
        self._feed_the_starved()

    def resume(self) -> None:
        """The socket takes more again."""
        self.paused = False
        self._feed_the_starved()

    def _feed_the_starved(self) -> None:
        if self._starved and self.room() > 0:
            self._ready |= self._starved
            self._starved.clear()
            self._touch()

    # Methods for streams.

    @property
    def congested(self) -> bool:
        """Whether so many response bytes wait for this client that its calls must be refused."""
        return self.load.queues_too_much(self.queued_bytes)

    @property
    def strained(self) -> bool:
        """Whether compressed requests have used up their share of this turn, so that the next
        ones have to wait."""
        return self.expanded > limits.EXPANDED_BYTES

    def queue(self, count: int) -> None:
        """Counts that this many more response bytes wait, or fewer if it is negative."""
        self.queued_bytes += count
        self.load.queued_bytes += count

    @property
    def sent(self) -> int:
        """A number that grows with all DATA and HEADERS that leave."""
        return self._widened - self.send_window + self._headers_sent

    def room(self) -> int:
        """How many bytes of DATA all streams together may send now. There is no room
        unless it is above zero."""
        return 0 if self.paused else min(self.send_window, self.turn_left)

    def want(self, stream_id: int, stream: Stream) -> None:
        """Notes that the stream may have something to send."""
        self._ready[stream_id] = stream
        self._touch()

    def reply(self, stream_id: int, delta: int, body: bytes) -> bool:
        """Sends a whole unary response at once, if it fits into the windows and one frame.
        Returns whether it did."""
        length = len(body)
        framed = length + responses.PREFIX_BYTES
        if (
            framed > frames.MAX_FRAME
            or framed > self.send_window
            or framed > self.initial_window + delta
            or self._table_notice
        ):
            return False
        self.send_window -= framed
        self.out += unary_head(stream_id, length), body, unary_tail(stream_id)
        self.end(stream_id)
        return True

    def write_headers(self, stream_id: int, block: bytes, *, end_stream: bool) -> None:
        """Sends response headers or trailers."""
        if self._table_notice:
            self._table_notice = False
            block = EMPTY_THE_TABLE + block
        self._headers_sent += 1
        self.out.append(frames.headers(stream_id, block, end_stream=end_stream))
        self._touch()

    def sent_data(self, length: int) -> None:
        """Counts a frame of DATA that a stream has put into `out`."""
        self.send_window -= length
        self.turn_left -= length
        self._frames_sent += 1
        if not self._busy:
            self._on_output()

    def end(self, stream_id: int) -> None:
        """END_STREAM has left. If the client is still sending, it is told to stop."""
        stream = self.streams.pop(stream_id, None)
        if stream is not None and stream.open:
            self._drop(stream_id, ErrorCode.NO_ERROR)
        if not self._busy:
            self._on_output()

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Ends a stream on which the client has broken a rule."""
        stream = self.streams.pop(stream_id, None)
        if stream is not None:
            stream.lost()
        if stream is None or stream.open:
            self._drop(stream_id, code)
        else:
            self.out.append(frames.rst_stream(stream_id, code))
            self._touch()

    def widen(self, stream_id: int, increment: int) -> None:
        """The client may send this much more on a stream."""
        self.out.append(frames.window_update(stream_id, increment))
        self._touch()

    def _touch(self) -> None:
        if not self._busy:
            self._on_output()

    def _drop(self, stream_id: int, code: ErrorCode) -> None:
        """Resets a stream. If more arrives on it, that is no fault of the client."""
        self.out.append(frames.rst_stream(stream_id, code))
        dropped = self._dropped
        dropped[stream_id] = None
        if len(dropped) > limits.DROPPED_STREAMS:
            del dropped[next(iter(dropped))]
        self._touch()
