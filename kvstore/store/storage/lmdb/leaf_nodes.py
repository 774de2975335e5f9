"""Splits an LMDB leaf into its records: the loop in which a verification spends its time."""

from __future__ import annotations

import struct
from typing import Final

NODE: Final = struct.Struct("=IHH")
"""A node's header: value size or child page, flags and key size."""
BIG_VALUE: Final = 1
"""The flag of a node that has a reference to overflow pages in place of its value."""

_NODE_BYTES: Final = 8
_unpack_node: Final = NODE.unpack_from


class LeafNodes:
    """The nodes of one leaf. Nothing has been verified."""

    __slots__ = ("flags", "keys", "longest_key", "records", "used_bytes")

    def __init__(self, page: bytes, offsets: list[int], *, is_aligned: bool) -> None:
        """LMDB 1.0 `is_aligned`: it pads keys, and has longer references. Raises struct.error."""
        padding, reference_bytes = (1, 24) if is_aligned else (0, 8)
        keys: list[bytes] = []
        records: list[bytes] = []
        used_bytes = flags = longest_key = 0
        # A leaf often has few records, so one loop is much faster than a list for each field.
        for at in offsets:
            node: tuple[int, int, int] = _unpack_node(page, at)
            size, flag, key_size = node
            key_start = at + _NODE_BYTES
            end = key_start + key_size
            key = page[key_start:end]
            keys.append(key)
            if flag or is_aligned:
                flags |= flag
                start = end + (key_size & padding)
                end = start + (reference_bytes if flag == BIG_VALUE else size)
                records.append(key + page[start:end])
            else:
                end += size
                records.append(page[key_start:end])
            used_bytes += (end - at + 1) & -2
            if key_size > longest_key:
                longest_key = key_size
        self.keys = keys
        self.records = records
        """Each key followed by its value or reference."""
        self.used_bytes = used_bytes
        """The size of the nodes, each padded to an even size."""
        self.flags = flags
        """The union of the nodes' flags."""
        self.longest_key = longest_key
