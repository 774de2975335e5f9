"""Buffers the request bytes of one stream. They occupy its flow control window until they are
read."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.base.network.read_timeout import read_timeout_s
from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.compression import decompress
from kvstore.frontends.grpc.http2.flow import ReceiveWindow
from kvstore.frontends.grpc.http2.messages import MessageReader, only_message

if TYPE_CHECKING:
    from kvstore.frontends.grpc.http2.connection import Connection


class Inbox:
    """Reassembles DATA frames into messages."""

    __slots__ = (
        "_connection",
        "_encoding",
        "_limit",
        "_messages",
        "_since",
        "_stream_id",
        "_unread",
        "_window",
        "total",
    )

    def __init__(
        self,
        connection: Connection,
        stream_id: int,
        max_message_bytes: int,
        encoding: int,
        delivered_bytes: int = 0,
    ) -> None:
        """`delivered_bytes` is the size of an earlier frame that needed no buffering. One frame is
        too small to require a WINDOW_UPDATE."""
        self._connection = connection
        self._stream_id = stream_id
        self._encoding = encoding
        self._limit = max_message_bytes
        self._messages = MessageReader(max_message_bytes, encoding)
        self._window = ReceiveWindow(limits.STREAM_WINDOW_BYTES)
        self._window.pass_through(delivered_bytes)
        self._unread = 0
        self._since = 0.0
        """When the first bytes of the next message were received."""
        self.total = delivered_bytes
        """Total DATA bytes received, excluding padding."""

    def __len__(self) -> int:
        """Returns the number of buffered bytes not yet returned as a message."""
        return len(self._messages)

    def single_message(self, payload: bytes, size: int) -> bytes | None:
        """Fast path: returns the message if the frame holds exactly one and nothing else is
        buffered.

        Otherwise returns None, and the caller must pass the frame to `feed`.
        """
        message = only_message(payload, self._limit)
        if message is None or self._stream_id in self._connection.unfinished:
            return None
        increment = self._window.pass_through(size)
        if increment:
            if increment < 0:
                return None
            self._connection.send_window_update(self._stream_id, increment)
        self.total += len(payload)
        return message

    def feed(self, payload: bytes, size: int) -> bool:
        """Buffers a DATA payload that consumes `size` bytes of window. Returns False if it exceeds
        the window.

        Raises EtcdError if the connection or the server has buffered too much.
        """
        if not self._window.take(size):
            return False
        self._messages.feed(payload)
        self.total += len(payload)
        self._unread += size
        connection = self._connection
        if self._stream_id not in connection.unfinished:
            connection.unfinished[self._stream_id] = self
            self._since = connection.clock()
        connection.add_buffered(len(payload))
        if connection.exceeds_request_limit:
            connection.buffered.share.rejections += 1
            raise TOO_MANY_REQUESTS
        return True

    def next(self) -> bytes | None:
        """Returns the next message, or None if it is incomplete. Raises EtcdError if it is
        rejected."""
        before = len(self._messages)
        message = self._messages.next()
        self._connection.add_buffered(len(self._messages) - before)
        if message is not None:
            if len(self._messages):
                self._since = self._connection.clock()
            else:
                self._connection.unfinished.pop(self._stream_id, None)
        if message is None or not self._messages.compressed:
            return message
        # Charge the maximum size first, so that a rejected message is charged in full.
        self._connection.decompressed_bytes += self._limit
        message = decompress(message, self._encoding, self._limit)
        self._connection.decompressed_bytes -= self._limit - len(message)
        return message

    def check(self) -> None:
        """Raises EtcdError as soon as the next message is known to be unacceptable."""
        self._messages.check()

    def is_timed_out(self, now: float) -> bool:
        """Returns whether an incomplete message has exceeded the read timeout. Complete messages
        never time out."""
        size = len(self._messages)
        if not size or now <= self._since + read_timeout_s(size):
            return False
        try:
            end = self._messages.check()
        except EtcdError:
            return False
        return end is None or size < end

    def release_window(self) -> None:
        """Replenishes the window for all received bytes, which were either read or belong to an
        incomplete message."""
        increment = self._window.release(self._unread)
        self._unread = 0
        if increment:
            self._connection.send_window_update(self._stream_id, increment)

    def close(self) -> None:
        """Discards all buffered data."""
        self._connection.add_buffered(-len(self._messages))
        self._connection.unfinished.pop(self._stream_id, None)
        self._messages.clear()
