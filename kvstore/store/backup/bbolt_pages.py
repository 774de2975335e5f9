"""Encodes the leaves and branches of a bbolt file (see `bbolt_format`)."""

from __future__ import annotations

from typing import Final

from kvstore.store.backup.bbolt_format import (
    BRANCH,
    BRANCH_ELEMENT,
    HEADER,
    LEAF,
    LEAF_ELEMENT,
    PAGE_BYTES,
)

_pack_leaf_element: Final = LEAF_ELEMENT.pack


def leaf(number: int, pages: int, keys: list[bytes], values: list[bytes], flags: int) -> bytes:
    """Returns a leaf of `pages` pages that starts at page `number`."""
    element_bytes: int = LEAF_ELEMENT.size
    offset = len(keys) * element_bytes
    elements: list[bytes] = []
    data: list[bytes] = []
    for key, value in zip(keys, values):  # noqa: B905 - mypyc does not optimize a strict zip
        key_bytes, value_bytes = len(key), len(value)
        elements.append(_pack_leaf_element(flags, offset, key_bytes, value_bytes))
        data.append(key)
        data.append(value)
        offset += key_bytes + value_bytes - element_bytes
    return _page(number, pages, LEAF, elements, data, len(keys) * element_bytes + offset)


def branch(number: int, pages: int, children: list[tuple[bytes, int]]) -> bytes:
    """Returns a branch with the first key and the page number of each child."""
    offset = elements_bytes = len(children) * BRANCH_ELEMENT.size
    elements = []
    for key, page in children:
        elements.append(BRANCH_ELEMENT.pack(offset, len(key), page))
        offset += len(key) - BRANCH_ELEMENT.size
    keys = [key for key, _ in children]
    return _page(number, pages, BRANCH, elements, keys, elements_bytes + offset)


def _page(
    number: int, pages: int, kind: int, elements: list[bytes], data: list[bytes], body_bytes: int
) -> bytes:
    free_bytes = pages * PAGE_BYTES - HEADER.size - body_bytes
    assert free_bytes >= 0, "the records changed between the two passes"
    head = HEADER.pack(number, kind, len(elements), pages - 1)
    return b"".join([head, *elements, *data, bytes(free_bytes)])
