"""HPACK decoding of request headers and encoding of response headers.

The Huffman decoder and the static table come from the `hpack` package; the block decoder is
implemented here for speed. A busy client sends an identical block for every call to a method, so
parsed requests are cached by the block's bytes. Any change to the dynamic table invalidates the
cache. Blocks that differ on every call (Go clients include the deadline) are decoded field by
field.

Response blocks use only the static table, so they are constants that are valid for any client.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from hpack.exceptions import HPACKDecodingError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from kvstore.base.protobuf_wire import varint
from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.errors import ErrorCode, Http2Error

Field = tuple[bytes, bytes]
"""(name, value)"""


_STATIC: tuple[Field, ...] = tuple(HeaderTable.STATIC_TABLE)
_STATIC_COUNT: Final = len(_STATIC)
_ENTRY_OVERHEAD: Final = 32
"""Per-entry size overhead in the dynamic table (RFC 7541, section 4.1)."""
_INTEGER_BYTES: Final = 4
"""Maximum continuation bytes in an integer. This allows values up to 2^28, far above every
limit."""

ZERO_TABLE_SIZE: Final = b"\x20"
"""A dynamic table size update that sets the size to 0. It must precede a header block."""


def _compression_error(reason: str) -> Http2Error:
    return Http2Error(ErrorCode.COMPRESSION_ERROR, reason)


class HeaderDecoder[T]:
    """Decodes the header blocks of one connection, in the order received.

    `interpret` converts a header list into the caller's representation, and its result is cached.
    It receives None if the list exceeds `max_list_bytes`.

    The cache saves decoding the same headers for every request.
    """

    __slots__ = ("_cache", "_capacity", "_entries", "_interpret", "_max_list", "_size")

    def __init__(
        self,
        interpret: Callable[[tuple[Field, ...] | None], T],
        max_list_bytes: int = limits.HEADER_LIST_BYTES,
    ) -> None:
        self._interpret = interpret
        self._max_list = max_list_bytes
        self._entries: deque[Field] = deque()
        self._size = 0
        self._capacity = limits.HEADER_TABLE_BYTES
        self._cache: dict[bytes, T] = {}

    def read(self, block: bytes) -> T:
        """Decodes and interprets a request's header block. Raises Http2Error."""
        cached = self._cache.get(block)
        if cached is not None:
            return cached
        fields, changed = self._decode(block)
        parsed = self._interpret(fields)
        if not changed and len(block) <= limits.BLOCK_CACHE_ENTRY_BYTES:
            if len(self._cache) >= limits.BLOCK_CACHE_ENTRIES:
                self._cache.clear()
            self._cache[block] = parsed
        return parsed

    def decode(self, block: bytes) -> tuple[Field, ...] | None:
        """Returns the raw header list, or None if it is too large. Raises Http2Error."""
        return self._decode(block)[0]

    def _decode(self, block: bytes) -> tuple[tuple[Field, ...] | None, bool]:
        """Returns the header list and whether the dynamic table changed."""
        fields: list[Field] = []
        size = 0
        changed = False
        position, end = 0, len(block)
        try:
            while position < end:
                first = block[position]
                if first & 0x80:
                    # Indexed header field.
                    index = first & 0x7F
                    position += 1
                    if index == 0x7F:
                        index, position = _integer(block, position, 0x7F)
                    field = self._entry(index)
                elif first & 0x60 == 0x20:
                    # Dynamic table size update, allowed only before the first field (RFC 7541,
                    # section 4.2).
                    if fields or size:
                        raise _compression_error("table size update after a field")
                    capacity, position = _integer_at(block, position, 0x1F)
                    self._resize(capacity)
                    changed = True
                    continue
                else:
                    # Literal header field with an indexed or literal name.
                    indexed = first & 0x40
                    index, position = _integer_at(block, position, 0x3F if indexed else 0x0F)
                    if index:
                        name = self._entry(index)[0]
                    else:
                        name, position = _string(block, position)
                    value, position = _string(block, position)
                    field = (name, value)
                    if indexed:
                        self._insert(field)
                        changed = True
                size += len(field[0]) + len(field[1]) + _ENTRY_OVERHEAD
                if size <= self._max_list:
                    fields.append(field)
        except IndexError:
            raise _compression_error("truncated header field") from None
        finally:
            if changed and self._cache:
                self._cache.clear()
        return (tuple(fields) if size <= self._max_list else None), changed

    def _entry(self, index: int) -> Field:
        if 0 < index <= _STATIC_COUNT:
            return _STATIC[index - 1]
        index -= _STATIC_COUNT + 1
        if 0 <= index < len(self._entries):
            return self._entries[index]
        raise _compression_error("header field index out of range")

    def _insert(self, field: Field) -> None:
        size = len(field[0]) + len(field[1]) + _ENTRY_OVERHEAD
        self._evict(self._capacity - size)
        # An entry larger than the table empties it. That is not an error.
        if size <= self._capacity:
            self._entries.appendleft(field)
            self._size += size

    def _resize(self, capacity: int) -> None:
        if capacity > limits.HEADER_TABLE_BYTES:
            raise _compression_error("table size update exceeds SETTINGS_HEADER_TABLE_SIZE")
        self._capacity = capacity
        self._evict(capacity)

    def _evict(self, limit: int) -> None:
        entries = self._entries
        while self._size > limit and entries:
            name, value = entries.pop()
            self._size -= len(name) + len(value) + _ENTRY_OVERHEAD


def _integer_at(block: bytes, position: int, mask: int) -> tuple[int, int]:
    """Decodes a prefixed integer. Returns the value and the next position."""
    value = block[position] & mask
    position += 1
    return (value, position) if value < mask else _integer(block, position, mask)


def _integer(block: bytes, position: int, value: int) -> tuple[int, int]:
    """Decodes the continuation bytes of an integer whose prefix bits are all set."""
    for shift in range(0, 7 * _INTEGER_BYTES, 7):
        byte = block[position]
        position += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position
    raise _compression_error("header integer out of bounds")


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    huffman = block[position] & 0x80
    length, position = _integer_at(block, position, 0x7F)
    end = position + length
    if end > len(block):
        raise _compression_error("truncated header string")
    text = block[position:end]
    if huffman:
        try:
            text = decode_huffman(text)
        except HPACKDecodingError:
            raise _compression_error("invalid Huffman code") from None
    return text, end


def _encode_integer(value: int, mask: int, flags: int) -> bytes:
    if value < mask:
        return bytes((flags | value,))
    return bytes((flags | mask,)) + varint(value - mask)


_STATIC_NAMES: Final = {name: number for number, (name, _) in reversed(list(enumerate(_STATIC, 1)))}
_STATIC_FIELDS: Final = {field: number for number, field in enumerate(_STATIC, 1)}


def encode(fields: Iterable[Field]) -> bytes:
    """Encodes a header block without modifying the client's dynamic table."""
    parts: list[bytes] = []
    for name, value in fields:
        if (number := _STATIC_FIELDS.get((name, value))) is not None:
            parts.append(_encode_integer(number, 0x7F, 0x80))
            continue
        index = _STATIC_NAMES.get(name, 0)
        parts.append(_encode_integer(index, 0x0F, 0))
        if not index:
            parts += _encode_integer(len(name), 0x7F, 0), name
        parts += _encode_integer(len(value), 0x7F, 0), value
    return b"".join(parts)
