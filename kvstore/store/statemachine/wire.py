"""A minimal protobuf codec for stored pairs, responses and the puts of a transaction.

A message is the concatenation of its fields, and a stored pair is already an encoded field body. A
response with a thousand pairs thus costs a thousand short joins instead of a thousand message
objects.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.protobuf_wire import int_field, read_varint, varint

_MOD: Final = 0x18
"""The tag of a pair's mod_revision field."""
_SHORT_KEY_END: Final = 2 + 0x7F
"""A pair's key ends at offset (second byte + 2), provided that the result does not exceed this."""
_RANGE_OPTIONS: Final = bytes(field << 3 for field in (3, *range(5, 14)))
"""The tags of a RangeRequest's numbers and flags, except `revision`."""
_TXN_FIELDS_MAX: Final = 3 * 128
"""The compares and operations that `simple_puts` reads: three lists of the default maximum."""


def pair(key: bytes, value: bytes, *, create: int, mod: int, version: int, lease: int) -> bytes:
    """Encodes an mvccpb.KeyValue, byte for byte as etcd stores it.

    The key must be non-empty and `create`, `mod` and `version` nonzero, because protobuf would omit
    those fields.
    """
    # The compiled build formats these bytes faster than it joins them.
    return b"\x0a%b%b\x10%b\x18%b\x20%b%b%b%b" % (
        varint(len(key)),
        key,
        varint(create),
        varint(mod),
        varint(version),
        b"\x2a" + varint(len(value)) if value else b"",
        value,
        b"\x30" + varint(lease) if lease else b"",
    )


def tombstone(key: bytes) -> bytes:
    """Encodes the stored record of a deletion: a KeyValue with only the key."""
    return b"\x0a" + varint(len(key)) + key


def tombstone_event(key: bytes, mod: int) -> bytes:
    """Encodes the watch event KeyValue of a deletion, with only key and mod_revision."""
    return b"\x0a" + varint(len(key)) + key + b"\x18" + varint(mod)


def key_span(kv: bytes) -> tuple[int, int]:
    """Returns the start and end offsets of the key, the first field of a pair or tombstone."""
    return _field_span(kv, 0, len(kv), 0x0A)  # A placeholder has none (see `tables`).


def without_value(kv: bytes, lease: int) -> bytes:
    """Removes the value from an encoded pair that has this lease."""
    end = key_span(kv)[1]
    for _ in range(3):  # create, mod and version
        end = read_varint(kv, end + 1, len(kv))[1]
    return kv[:end] + int_field(6, lease)


def pair_size(kv: bytes) -> int:
    """Returns the total length of the key and the value in an encoded pair."""
    key_start, end = key_span(kv)
    key_bytes = end - key_start
    for _ in range(3):  # create, mod and version
        end = read_varint(kv, end + 1, len(kv))[1]
    value_start, value_end = _field_span(kv, end, len(kv), 0x2A)
    return key_bytes + value_end - value_start


def is_first_version(kv: bytes, mod_bytes: int) -> bool:
    """Returns whether an encoded pair is the put that created its key.

    `mod_bytes` is the varint length of its mod revision. If the create revision has the same
    length, the offsets of the next two fields are known. If it is shorter, the first of those
    offsets falls inside a varint, whose bytes never equal the expected tag.
    """
    if not kv:
        return False
    key_end = kv[1] + 2
    if key_end > _SHORT_KEY_END:
        key_end = key_span(kv)[1]
    return kv[key_end + mod_bytes + 1] == _MOD and kv[key_end + 2 * mod_bytes + 3] == 1


def simple_puts(
    txn: bytes, success: bool, skips_reads: bool = False
) -> list[tuple[bytes, bytes, int]] | None:
    """Returns the key, value and lease of each put in one branch of a well-formed TxnRequest.

    Returns None if the branch has other operations or options, or if the request is long or has an
    unusual encoding. Protobuf allocates two objects per put, and looks up each field by name.

    With `skips_reads`, the branch may also read the latest revision, which cannot fail.
    """
    puts: list[tuple[bytes, bytes, int]] = []
    end = 0
    for _ in range(_TXN_FIELDS_MAX + 1):
        if end == len(txn):
            return puts
        tag = txn[end]
        if tag not in (0x0A, 0x12, 0x1A):  # compare, success, failure
            break
        at, end = _field_span(txn, end, len(txn), tag)
        if end > len(txn):  # Protobuf ignores the highest bits of a length.
            break
        if tag == (0x12 if success else 0x1A) and not (skips_reads and _reads_latest(txn, at, end)):
            at, put_end = _field_span(txn, at, end, 0x12)
            put = _simple_put_at(txn, at, end) if put_end == end else None
            if put is None:
                break
            puts.append(put)
    return None


def _reads_latest(data: bytes, start: int, end: int) -> bool:
    """Returns whether a RequestOp is certainly a range without a revision."""
    at, range_end = _field_span(data, start, end, 0x0A)
    if at == start or range_end != end:
        return False
    at = _field_span(data, at, end, 0x0A)[1]  # key
    at = _field_span(data, at, end, 0x12)[1]  # range_end
    while at < end and data[at] in _RANGE_OPTIONS:
        at = read_varint(data, at + 1, end)[1]
    return at == end


def simple_put(request: bytes) -> tuple[bytes, bytes, int] | None:
    """Like `simple_puts`, for one PutRequest. Also returns None if it is truncated."""
    try:
        return _simple_put_at(request, 0, len(request))
    except IndexError, ValueError:
        return None


def _simple_put_at(data: bytes, start: int, end: int) -> tuple[bytes, bytes, int] | None:
    key_at, key_end = _field_span(data, start, end, 0x0A)
    value_at, value_end = _field_span(data, key_end, end, 0x12)
    lease, at = 0, value_end
    if value_end < end and data[value_end] == 0x18:
        lease, at = read_varint(data, value_end + 1, end)
    if at != end or key_at == key_end or lease >> 63:
        return None
    return data[key_at:key_end], data[value_at:value_end], lease


def _field_span(data: bytes, at: int, end: int, tag: int) -> tuple[int, int]:
    """Returns the offsets of the body of the field at `at`, or `at` twice if it has another tag."""
    if at >= end or data[at] != tag:
        return at, at
    # `read_varint` is inlined here, because scans call this function for every key.
    size, at, shift = data[at + 1] & 0x7F, at + 2, 7
    while data[at - 1] > 0x7F:
        size |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return at, at + size
