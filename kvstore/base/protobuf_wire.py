"""Varints and fields of the protobuf wire format, for messages that are handled as bytes."""

from __future__ import annotations

from typing import Final

_VARINT_BITS_MAX: Final = 70
_UNSIGNED_64: Final = (1 << 64) - 1
_PAIR_BITS: Final = 14
_PAIR: Final = (1 << _PAIR_BITS) - 1
_BYTES: Final = tuple(bytes((n,)) for n in range(0x100))
# Lookup tables for two varint bytes at a time: continuation pairs, and the final one or two bytes.
_MIDDLE: Final = tuple(low + high for high in _BYTES[0x80:] for low in _BYTES[0x80:])
_LAST: Final = _BYTES[:0x80] + tuple(low + high for high in _BYTES[1:0x80] for low in _BYTES[0x80:])


def varint(number: int) -> bytes:
    """Encodes an int64 as a varint. A negative number takes ten bytes."""
    if 0 <= number <= _PAIR:
        return _LAST[number]
    if number < 0:  # the mask is too large for the compiled build's machine integers
        number &= _UNSIGNED_64
    return _MIDDLE[number & _PAIR] + varint(number >> _PAIR_BITS)


def int_field(field: int, number: int) -> bytes:
    """Encodes an integer, enum or bool field, omitting zero as proto3 does."""
    return varint(field << 3) + varint(number) if number else b""


def bytes_field(field: int, body: bytes) -> bytes:
    """Encodes a bytes, string or message field, even if it is empty, to mark a message as
    present."""
    return varint(field << 3 | 2) + varint(len(body)) + body


def varint_bytes(number: int) -> int:
    """Returns the varint length of a positive number."""
    return (number.bit_length() + 6) // 7


def read_varint(data: bytes, offset: int, end: int) -> tuple[int, int]:
    """Returns a varint's value and the next offset, which is `end` if the varint is malformed."""
    value = shift = 0
    while offset < end and shift < _VARINT_BITS_MAX:
        byte = data[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, offset
        shift += 7
    return value, end
