"""Reassembles length-prefixed gRPC messages from DATA frames."""

from __future__ import annotations

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.http2.compression import IDENTITY
from kvstore.frontends.grpc.http2.responses import PREFIX, PREFIX_BYTES


def too_large(size: int, limit: int) -> EtcdError:
    """Returns the error for an oversized message, using grpc-go's text because clients and users
    search for it."""
    return EtcdError(
        Code.RESOURCE_EXHAUSTED,
        f"grpc: received message larger than max ({size} vs. {limit})",
    )


def only_message(payload: bytes, limit: int) -> bytes | None:
    """Returns the message if a DATA payload is exactly one uncompressed message of at most `limit`
    bytes, and otherwise None."""
    length = len(payload) - PREFIX_BYTES
    if not 0 <= length <= limit:
        return None
    prefix: tuple[int, int] = PREFIX.unpack_from(payload)
    compressed, announced = prefix
    return None if compressed or announced != length else payload[PREFIX_BYTES:]


class MessageReader:
    """Reads the messages of one stream, rejecting an oversized message as soon as its prefix is
    received.

    `encoding` applies to messages with the compressed flag, which are returned still compressed.
    """

    __slots__ = ("_buffer", "_encoding", "_limit", "compressed")

    def __init__(self, limit: int, encoding: int = IDENTITY) -> None:
        self._buffer = bytearray()
        self._encoding = encoding
        self._limit = limit
        self.compressed = False
        """Whether the most recently returned message is compressed."""

    def __len__(self) -> int:
        """Returns the number of buffered bytes not yet returned as a message."""
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next(self) -> bytes | None:
        """Returns the next message, or None if it is incomplete. Raises EtcdError if it is
        rejected."""
        buffer = self._buffer
        end = self.check()
        if end is None or len(buffer) < end:
            return None
        self.compressed = buffer[0] != 0
        message = bytes(memoryview(buffer)[PREFIX_BYTES:end])
        del buffer[:end]
        return message

    def check(self) -> int | None:
        """Returns the end offset of the next message, or None if its prefix is incomplete. Raises
        like `next`."""
        buffer = self._buffer
        if len(buffer) < PREFIX_BYTES:
            return None
        compressed: int
        length: int
        compressed, length = PREFIX.unpack_from(buffer)
        if compressed > 1:
            text = f"grpc: received unexpected payload format {compressed}"
            raise EtcdError(Code.INTERNAL, text)
        if compressed and self._encoding == IDENTITY:
            text = "grpc: compressed flag set with identity or empty encoding"
            raise EtcdError(Code.INTERNAL, text)
        if length > self._limit:
            raise too_large(length, self._limit)
        return PREFIX_BYTES + int(length)

    def clear(self) -> None:
        """Discards the buffered bytes."""
        self._buffer.clear()
