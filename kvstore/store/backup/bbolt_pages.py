"""Encodes the leaves and branches of a bbolt file (see `bbolt_format`)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvstore.store.backup.bbolt_format import (
    BRANCH,
    BRANCH_ELEMENT,
    HEADER,
    LEAF,
    PAGE_BYTES,
)

_ELEMENT_BYTES: Final = 16
_OFFSET_AT: Final = 4
_KEY_LENGTH_AT: Final = 8
_VALUE_LENGTH_AT: Final = 12
"""The layout of a `LEAF_ELEMENT`. Compiled code fills one in much faster than `struct` does."""
_LEAF_BYTES_MAX: Final = 16 * PAGE_BYTES
"""The size of a full leaf. With single pages, 1 KB values would waste a quarter of each."""


def pages_for(size_bytes: int) -> int:
    """Returns the number of pages that hold `size_bytes`."""
    return -(-size_bytes // PAGE_BYTES)


def assign_leaves(value_sizes: Iterable[int], longest_key: int) -> tuple[list[int], list[int]]:
    """Returns the number of records and the number of pages of each leaf, assuming that every key
    is as long as the longest."""
    counts: list[int] = []
    pages: list[int] = []
    header_bytes, overhead_bytes = HEADER.size, _ELEMENT_BYTES + longest_key
    count, used_bytes = 0, header_bytes
    for size in value_sizes:
        if count and used_bytes + overhead_bytes + size > _LEAF_BYTES_MAX:
            counts.append(count)
            pages.append(pages_for(used_bytes))
            count, used_bytes = 0, header_bytes
        count += 1
        used_bytes += overhead_bytes + size
    if count:
        counts.append(count)
        pages.append(pages_for(used_bytes))
    return counts, pages


def leaf(number: int, pages: int, keys: list[bytes], values: list[bytes], flags: int) -> bytes:
    """Returns a leaf of `pages` pages that starts at page `number`."""
    end = len(keys) * _ELEMENT_BYTES
    elements = bytearray(end)
    at = 0
    for key, value in zip(keys, values):  # noqa: B905 - mypyc does not optimize a strict zip
        elements[at] = flags
        _set_field(elements, at + _OFFSET_AT, end - at)
        _set_field(elements, at + _KEY_LENGTH_AT, len(key))
        _set_field(elements, at + _VALUE_LENGTH_AT, len(value))
        at += _ELEMENT_BYTES
        end += len(key) + len(value)
    body = [bytes(elements)] * (1 + 2 * len(keys))
    body[1::2], body[2::2] = keys, values
    return _page(number, pages, LEAF, len(keys), body, end)


def _set_field(elements: bytearray, at: int, value: int) -> None:
    """Writes a little-endian number over zeros."""
    while value:
        elements[at] = value & 0xFF
        value >>= 8
        at += 1


def branch(number: int, pages: int, children: list[tuple[bytes, int]]) -> bytes:
    """Returns a branch with the first key and the page number of each child."""
    offset = elements_bytes = len(children) * BRANCH_ELEMENT.size
    elements = []
    for key, page in children:
        elements.append(BRANCH_ELEMENT.pack(offset, len(key), page))
        offset += len(key) - BRANCH_ELEMENT.size
    keys = [key for key, _ in children]
    return _page(number, pages, BRANCH, len(children), elements + keys, elements_bytes + offset)


def _page(
    number: int, pages: int, kind: int, count: int, body: list[bytes], body_bytes: int
) -> bytes:
    free_bytes = pages * PAGE_BYTES - HEADER.size - body_bytes
    assert free_bytes >= 0, "the records changed between the two passes"
    head = HEADER.pack(number, kind, count, pages - 1)
    return b"".join([head, *body, bytes(free_bytes)])
