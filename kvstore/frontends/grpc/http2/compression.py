"""Decompression of request messages: supported encodings and size limits.

Responses are never compressed, which gRPC permits. On a busy member compression would cost more
event loop time than it saves on the network, and one encoded event is shared by many watchers.
"""

from __future__ import annotations

import zlib
from typing import Final

from kvstore.errors import Code, EtcdError

IDENTITY: Final = 0

ENCODINGS: Final[dict[bytes, int]] = {
    b"identity": IDENTITY,
    b"deflate": zlib.MAX_WBITS,
    b"gzip": zlib.MAX_WBITS | 16,
}
"""Maps `grpc-encoding` values to zlib `wbits`. As in HTTP, `deflate` includes the zlib header and
checksum."""

ACCEPTED: Final = b",".join(ENCODINGS)
"""The value of `grpc-accept-encoding`."""


def decompress(data: bytes, encoding: int, limit: int) -> bytes:
    """Decompresses a message. Raises EtcdError if it is corrupt or as soon as the output exceeds
    `limit` bytes.

    As in gRPC's C library, a message must be a single compressed stream. Otherwise a client could
    force the server to initialize a hundred thousand tiny ones.
    """
    inflater = zlib.decompressobj(encoding)
    try:
        message = inflater.decompress(data, limit + 1)
    except zlib.error as error:
        raise _corrupt(str(error)) from None
    if len(message) > limit:
        raise EtcdError(
            Code.RESOURCE_EXHAUSTED,
            f"grpc: received message after decompression larger than max {limit}",
        )
    if not inflater.eof:
        raise _corrupt("unexpected end of data")
    if inflater.unused_data:
        raise _corrupt(f"{len(inflater.unused_data)} trailing bytes")
    return message


def _corrupt(reason: str) -> EtcdError:
    return EtcdError(Code.INTERNAL, f"grpc: failed to decompress the received message: {reason}")
