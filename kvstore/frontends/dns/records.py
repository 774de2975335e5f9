"""Builds resource records in wire format.

An answer can have a thousand records, so they are assembled directly as bytes. Names in record data
are never compressed, which makes records position-independent: an encoded answer can be rotated and
truncated.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from dns.rdatatype import RdataType

_SRV = struct.Struct(">HHH")
_SOA = struct.Struct(">IIIII")
_STRING_BYTES_MAX: Final = 255
_HOUR_S: Final = 3_600
_A, _AAAA, _SRV_TYPE = RdataType.A, RdataType.AAAA, RdataType.SRV


class Record(NamedTuple):
    """A resource record of class IN."""

    owner: bytes
    """The owner name, uncompressed and in wire format."""
    type: int
    ttl_s: int
    data: bytes


def address(owner: bytes, ttl_s: int, packed: bytes) -> Record:
    """Builds an A or AAAA record."""
    return Record(owner, _A if len(packed) == 4 else _AAAA, ttl_s, packed)


def srv(owner: bytes, ttl_s: int, priority: int, weight: int, port: int, target: bytes) -> Record:
    """Builds an SRV record (RFC 2782)."""
    return Record(owner, _SRV_TYPE, ttl_s, _SRV.pack(priority, weight, port) + target)


def txt(owner: bytes, ttl_s: int, strings: Sequence[str]) -> Record:
    """Builds a TXT record, splitting strings that are too long."""
    chunks = [
        encoded[at : at + _STRING_BYTES_MAX]
        for encoded in (string.encode("utf-8", "replace") for string in strings)
        for at in range(0, len(encoded) or 1, _STRING_BYTES_MAX)
    ]
    data = b"".join(bytes((len(chunk),)) + chunk for chunk in chunks)
    return Record(owner, RdataType.TXT, ttl_s, data)


def soa(zone: bytes, server: bytes, hostmaster: bytes, serial: int, ttl_s: int) -> Record:
    """Builds an SOA record. `ttl_s` is also the negative caching TTL."""
    times = _SOA.pack(serial % 2**32, _HOUR_S, _HOUR_S // 6, 24 * _HOUR_S, ttl_s)
    return Record(zone, RdataType.SOA, ttl_s, server + hostmaster + times)
