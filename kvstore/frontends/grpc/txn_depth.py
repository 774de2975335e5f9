"""Measures the nesting depth of a transaction that the protobuf decoder has rejected.

The decoder fails at 100 nested messages, and some versions do not report that as the cause.
"""

from __future__ import annotations

from kvstore.base.protobuf_wire import read_varint

_SUCCESS, _FAILURE = 2 << 3 | 2, 3 << 3 | 2
"""Field tags of the two operation lists in a TxnRequest."""
_REQUEST_TXN = 4 << 3 | 2
"""Field tag of a nested transaction in a RequestOp."""
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5


def nesting_depth(payload: bytes) -> int:
    """Returns the transaction nesting depth, not counting the outermost transaction.

    A malformed field is skipped together with the rest of its message.
    """
    deepest = 0
    # Items are (start, end, depth). Even depths are transactions and odd depths are operations.
    pending = [(0, len(payload), 0)]
    while pending:
        offset, end, depth = pending.pop()
        deepest = max(deepest, depth)
        while offset < end:
            tag, offset = read_varint(payload, offset, end)
            kind = tag & 7
            if kind == _VARINT:
                _, offset = read_varint(payload, offset, end)
            elif kind == _FIXED64:
                offset += 8
            elif kind == _FIXED32:
                offset += 4
            elif kind == _BYTES:
                length, offset = read_varint(payload, offset, end)
                if length > end - offset:
                    break
                if tag in ((_REQUEST_TXN,) if depth % 2 else (_SUCCESS, _FAILURE)):
                    pending.append((offset, offset + length, depth + 1))
                offset += length
            else:
                break
    return deepest // 2
