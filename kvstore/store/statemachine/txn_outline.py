"""Counts what a transaction contains, from its encoding.

Every member outlines a transaction before applying it, and protobuf would allocate two objects for
each operation. An outline may overstate a request, but never understates it.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from kvstore.base.protobuf_wire import read_varint
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.quota import PUT_OVERHEAD_BYTES

_OPERATIONS_MAX: Final = 1024
"""The most compares and operations that are outlined."""
_FIELDS_MAX: Final = 16
"""No compare or operation has more fields, unless it repeats some."""

_VARINT: Final = 0
_BYTES: Final = 2
_LONG_VARINT: Final = -1
_BY_VALUE: Final = 3
"""`Compare.VALUE`."""

# The tags of the fields in protos/rpc.proto.
_TXN_COMPARE: Final = 1 << 3 | _BYTES
_TXN_SUCCESS: Final = 2 << 3 | _BYTES
_TXN_FAILURE: Final = 3 << 3 | _BYTES
_COMPARE_TARGET: Final = 2 << 3 | _VARINT
_COMPARE_RANGE_END: Final = 64 << 3 | _BYTES
_REQUEST_RANGE: Final = 1 << 3 | _BYTES
_REQUEST_PUT: Final = 2 << 3 | _BYTES
_REQUEST_DELETE: Final = 3 << 3 | _BYTES
_KEY: Final = 1 << 3 | _BYTES
_RANGE_END: Final = 2 << 3 | _BYTES
_PUT_VALUE: Final = 2 << 3 | _BYTES
_PUT_PREV_KV: Final = 4 << 3 | _VARINT
_PUT_IGNORE_VALUE: Final = 5 << 3 | _VARINT
_DELETE_PREV_KV: Final = 3 << 3 | _VARINT


class _Fields:
    """A cursor over the fields of an encoded message."""

    __slots__ = ("_left", "_message_end", "data", "end", "start", "tag", "value")

    def __init__(self, data: bytes, start: int, end: int, max_fields: int) -> None:
        self.data = data
        self._message_end = end
        self._left = max_fields
        self.tag = 0
        self.start = start
        self.end = start
        """The offsets of the current field's content."""
        self.value = 0
        """The length of its bytes, or its number if that takes one byte, or else _LONG_VARINT."""

    def advance(self) -> bool:
        """Moves to the next field, if there is one. Raises DecodeError for an unusual encoding."""
        data, end = self.data, self._message_end
        if self.end == end:
            return False
        self._left -= 1
        self.tag, at = read_varint(data, self.end, end)
        if at == end or self._left < 0:
            raise DecodeError("the message is truncated, or has too many fields")
        self.start = at
        if self.tag & 7 == _VARINT:
            self.value = data[at] if data[at] < 0x80 else _LONG_VARINT
            self.end = read_varint(data, at, end)[1]
        elif self.tag & 7 == _BYTES:
            self.value, self.start = read_varint(data, at, end)
            self.end = self.start + self.value
        else:
            raise DecodeError(f"unexpected tag {self.tag}")
        if self.end > end:
            raise DecodeError("a field is longer than its message")
        return True

    def nested(self) -> _Fields:
        """Returns a cursor over the message in the current field."""
        return _Fields(self.data, self.start, self.end, _FIELDS_MAX)


class TxnOutline:
    """The compares and operations of both branches of a transaction."""

    def __init__(self) -> None:
        self.compares = 0
        self.compared_values = 0
        self.operations = 0
        """The length of the longer branch."""
        self.returned_values = 0
        """The values of single keys that are read for the response."""
        self.copied_values = 0
        """The puts with `ignore_value`."""
        self.put_bytes = 0
        """What the other puts add to the store."""
        self.range_reads: list[bytes] = []
        """Encoded RangeRequests, which only the member that responds needs to decode."""
        self.range_deletes: list[DeleteRangeRequest] = []


def outline_of(kind: int, payload: bytes) -> TxnOutline | None:
    """Outlines a command that is a put, a deletion or a transaction.

    Returns None if it compares a range, nests transactions, is very long, or has an unusual
    encoding.
    """
    outline = TxnOutline()
    try:
        if kind == CommandKind.TXN:
            return outline if _add_txn(outline, payload) else None
        outline.operations = 1
        if kind == CommandKind.PUT:
            _add_put(outline, _Fields(payload, 0, len(payload), _FIELDS_MAX))
        else:
            _add_delete(outline, _Fields(payload, 0, len(payload), _FIELDS_MAX))
    except DecodeError:
        return None
    return outline


def _add_txn(outline: TxnOutline, payload: bytes) -> bool:
    """Returns whether the transaction can be outlined."""
    successes = failures = 0
    txn = _Fields(payload, 0, len(payload), _OPERATIONS_MAX)
    while txn.advance():
        if txn.tag == _TXN_COMPARE:
            if not _add_compare(outline, txn.nested()):
                return False
        elif txn.tag in (_TXN_SUCCESS, _TXN_FAILURE):
            if not _add_operation(outline, txn.nested()):
                return False
            if txn.tag == _TXN_SUCCESS:
                successes += 1
            else:
                failures += 1
    outline.operations = max(successes, failures)
    return True


def _add_compare(outline: TxnOutline, compare: _Fields) -> bool:
    outline.compares += 1
    while compare.advance():
        if compare.tag == _COMPARE_RANGE_END and compare.value:
            return False
        if compare.tag == _COMPARE_TARGET and compare.value in (_BY_VALUE, _LONG_VARINT):
            outline.compared_values += 1
    return True


def _add_operation(outline: TxnOutline, operation: _Fields) -> bool:
    if not operation.advance():
        return False
    if operation.tag == _REQUEST_PUT:
        _add_put(outline, operation.nested())
    elif operation.tag == _REQUEST_RANGE:
        _add_read(outline, operation.nested())
    elif operation.tag == _REQUEST_DELETE:
        _add_delete(outline, operation.nested())
    else:
        return False
    return not operation.advance()  # Protobuf would merge a second request into the first.


def _add_put(outline: TxnOutline, put: _Fields) -> None:
    outline.put_bytes += PUT_OVERHEAD_BYTES
    while put.advance():
        if put.tag in (_KEY, _PUT_VALUE):
            outline.put_bytes += put.value
        elif put.tag == _PUT_PREV_KV and put.value:
            outline.returned_values += 1
        elif put.tag == _PUT_IGNORE_VALUE and put.value:
            outline.copied_values += 1


def _add_read(outline: TxnOutline, read: _Fields) -> None:
    start = read.start
    is_range = False
    while read.advance():
        if read.tag == _RANGE_END:
            is_range = read.value > 0
    if is_range:
        outline.range_reads.append(read.data[start : read.end])
    else:
        outline.returned_values += 1


def _add_delete(outline: TxnOutline, delete: _Fields) -> None:
    start = delete.start
    is_range = returns_value = False
    while delete.advance():
        if delete.tag == _RANGE_END:
            is_range = delete.value > 0
        elif delete.tag == _DELETE_PREV_KV:
            returns_value = delete.value != 0
    if is_range:
        outline.range_deletes.append(DeleteRangeRequest.FromString(delete.data[start : delete.end]))
    elif returns_value:
        outline.returned_values += 1
