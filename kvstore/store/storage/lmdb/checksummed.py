"""Appends a checksum to stored values, because LMDB has none.

A stored value is the payload followed by the little-endian CRC-32C of (table name, key, payload). A
record under the wrong key or in the wrong table is thus detected like a flipped bit. The CRC of a
payload *and* its own little-endian CRC is a constant, so verification takes one call and no
slicing.
"""

from __future__ import annotations

from typing import Final

import google_crc32c

CRC_BYTES: Final = 4
RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any data followed by its own little-endian CRC-32C."""

_extend: Final = google_crc32c.extend
_POLYNOMIAL: Final = 0x82F63B78
_ONES: Final = 0xFFFFFFFF


def table_seed(table: str) -> int:
    """Returns the initial CRC value for a table's records."""
    seed: int = google_crc32c.value(table.encode() + b"\0")
    return seed


def append_checksum(seed: int, key: bytes, payload: bytes) -> bytes:
    """Returns the payload with its checksum appended, as stored under `key`."""
    crc: int = _extend(seed, key + payload)
    return payload + crc.to_bytes(CRC_BYTES, "little")


def crc_reset_bytes(seed: int) -> bytes:
    """Returns four bytes that reset a CRC from RESIDUE to `seed`.

    With these bytes as a separator, one call verifies any number of records: the result is RESIDUE
    unless one of them is corrupt.
    """
    state = seed ^ _ONES
    for _ in range(32):
        state = (state ^ _POLYNOMIAL) << 1 | 1 if state >> 31 else state << 1
    return (state ^ RESIDUE ^ _ONES).to_bytes(CRC_BYTES, "little")
