"""The bbolt file format (see `page.go` and `meta.go` in bbolt).

A file is a sequence of pages, numbered by position. The first two are meta pages that point to the
root; the one with the higher transaction ID is current. All other pages are leaves, which hold
records, or branches, which hold the first key of each child page. A page that needs more space
overflows into the following pages. All integers are little-endian.

A bucket is a record whose value holds the root page number of another tree. If that number is 0, a
small leaf is stored inline in the value.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

PAGE_BYTES: Final = 4096
"""The page size of files written here. Files from other hosts may use larger pages."""

HEADER: Final = struct.Struct("<QHHI")
"""A page header: page number, type, element count and number of overflow pages."""
BRANCH: Final = 1
LEAF: Final = 2
_META: Final = 4

BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
"""A branch element: key offset relative to the element, key length and child page."""
LEAF_ELEMENT: Final = struct.Struct("<IIII")
"""A leaf element: flags, key offset relative to the element, key length and value length."""
BUCKET_FLAG: Final = 1
BUCKET: Final = struct.Struct("<QQ")
"""A bucket value: the root page and a sequence counter that etcd does not use."""

_META_FIELDS: Final = struct.Struct("<IIIIQQQQQ")
_CHECKSUM: Final = struct.Struct("<Q")
_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_NO_FREE_LIST: Final = (1 << 64) - 1
"""Makes bbolt rebuild the freelist itself, which is how etcd always runs it."""
META_BYTES: Final = HEADER.size + _META_FIELDS.size + _CHECKSUM.size


class Meta(NamedTuple):
    """The contents of a meta page."""

    page_bytes: int
    root: int
    """The root page of the bucket directory."""
    pages: int
    """The number of pages in use."""
    transaction: int


def pack_meta(number: int, root: int, pages: int) -> bytes:
    """Encodes meta page 0 or 1."""
    fields = _META_FIELDS.pack(
        _MAGIC, _VERSION, PAGE_BYTES, 0, root, 0, _NO_FREE_LIST, pages, number
    )
    page = HEADER.pack(number, _META, 0, 0) + fields + _CHECKSUM.pack(_fnv(fields))
    return page.ljust(PAGE_BYTES, b"\0")


def unpack_meta(start: bytes) -> Meta | None:
    """Decodes a meta page. Returns None if it is corrupt or not a meta page."""
    if len(start) < META_BYTES:
        return None
    fields = start[HEADER.size : META_BYTES - _CHECKSUM.size]
    magic, version, page_bytes, _, root, _, _, pages, transaction = _META_FIELDS.unpack(fields)
    (checksum,) = _CHECKSUM.unpack(start[META_BYTES - _CHECKSUM.size : META_BYTES])
    if (magic, version, checksum) != (_MAGIC, _VERSION, _fnv(fields)):
        return None
    return Meta(page_bytes, root, pages, transaction)


def _fnv(data: bytes) -> int:
    """Returns the 64-bit FNV-1a hash."""
    state = 0xCBF29CE484222325
    for byte in data:
        state = (state ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return state
