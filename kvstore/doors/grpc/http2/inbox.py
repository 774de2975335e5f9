"""Keeps the request bytes of one stream, which count against its window until they are read."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.base.arriving import arrival_s
from kvstore.doors.grpc.http2 import limits
from kvstore.doors.grpc.http2.compression import expand
from kvstore.doors.grpc.http2.flow import ReceiveWindow
from kvstore.doors.grpc.http2.messages import MessageReader
from kvstore.doors.grpc.http2.responses import PREFIX, PREFIX_BYTES
from kvstore.errors import TOO_MANY_REQUESTS, EtcdError

if TYPE_CHECKING:
    from kvstore.doors.grpc.http2.connection import Connection

__all__ = ("Inbox",)


class Inbox:
    """Takes DATA in, and gives messages out."""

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
        self, connection: Connection, stream_id: int, max_message_bytes: int, encoding: int
    ) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self._encoding = encoding
        self._limit = max_message_bytes
        self._messages = MessageReader(max_message_bytes, encoding)
        self._window = ReceiveWindow(limits.STREAM_WINDOW_BYTES)
        self._unread = 0
        self._since = 0.0
        """When the next message began to arrive."""
        self.total = 0
        """How many bytes of DATA have come so far, without padding."""

    def __len__(self) -> int:
        """How many bytes are here that belong to no message returned so far."""
        return len(self._messages)

    def whole(self, payload: bytes, size: int) -> bytes | None:
        """The message of a frame that holds exactly one, if no other waits here.
        Then nothing is kept.

        None stands for anything else, which has to be given to `feed`.
        """
        length = len(payload) - PREFIX_BYTES
        if not 0 <= length <= self._limit or self._stream_id in self._connection.unfinished:
            return None
        prefix: tuple[int, int] = PREFIX.unpack_from(payload)
        compressed, announced = prefix
        if compressed or announced != length:
            return None
        increment = self._window.pass_through(size)
        if increment:
            if increment < 0:
                return None
            self._connection.widen(self._stream_id, increment)
        self.total += len(payload)
        return payload[PREFIX_BYTES:]

    def feed(self, payload: bytes, size: int) -> bool:
        """Takes DATA that counts `size` in the window. Returns False if the
        window did not allow it.

        Raises EtcdError if the connection's calls, or the server's, hold too much.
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
        connection.hold(len(payload))
        if connection.load.holds_too_much(connection.held_bytes):
            raise TOO_MANY_REQUESTS
        return True

    def next(self) -> bytes | None:
        """The next message. None until it is complete. Raises EtcdError for one that is refused."""
        before = len(self._messages)
        message = self._messages.next()
        self._connection.hold(len(self._messages) - before)
        if message is not None:
            if len(self._messages):
                self._since = self._connection.clock()
            else:
                self._connection.unfinished.pop(self._stream_id, None)
        if message is None or not self._messages.compressed:
            return message
        # A message that is refused has cost as much as the largest.
        self._connection.expanded += self._limit
        message = expand(message, self._encoding, self._limit)
        self._connection.expanded -= self._limit - len(message)
        return message

    def check(self) -> None:
        """Raises EtcdError as soon as it is clear that the next message is refused."""
        self._messages.check()

    def is_late(self, now: float) -> bool:
        """Whether the rest of a message has been missing for too long. A complete
        message waits for us."""
        size = len(self._messages)
        if not size or now <= self._since + arrival_s(size):
            return False
        try:
            end = self._messages.check()
        except EtcdError:
            return False
        return end is None or size < end

    def give_back(self) -> None:
        """Allows the client to send as much again as has arrived, because it was read or
        must be completed."""
        increment = self._window.give_back(self._unread)
        self._unread = 0
        if increment:
            self._connection.widen(self._stream_id, increment)

    def close(self) -> None:
        """Forgets everything, because nobody will read any more."""
        self._connection.hold(-len(self._messages))
        self._connection.unfinished.pop(self._stream_id, None)
        self._messages.clear()
