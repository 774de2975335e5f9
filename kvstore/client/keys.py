"""Converts keys to bytes and prefixes to half-open key ranges."""

from __future__ import annotations

__all__ = ("Key", "NUL", "prefix_end", "span", "to_bytes")

Key = str | bytes
"""A key or value. Strings are encoded as UTF-8."""

NUL = b"\0"
"""The smallest key. As a range end, it means that the range has no upper limit."""


def to_bytes(value: Key) -> bytes:
    """Encodes a string as UTF-8; returns bytes unchanged."""
    return value.encode() if isinstance(value, str) else value


def prefix_end(prefix: bytes) -> bytes:
    """Computes the `range_end` that selects all keys with a prefix.

    Args:
        prefix: Key prefix.

    Returns:
        The smallest key greater than all keys with the prefix, or a zero byte if there is none.
    """
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else NUL


def span(
    key: Key, *, prefix: bool = False, from_key: bool = False, range_end: Key = b""
) -> tuple[bytes, bytes]:
    """Returns the `key` and `range_end` of a request. At most one option may be set.

    With `prefix` or `from_key`, an empty key selects all keys.
    """
    start, end = to_bytes(key), to_bytes(range_end)
    if prefix + from_key + bool(end) > 1:
        raise ValueError("only one of prefix, from_key and range_end may be set")
    if prefix:
        return start or NUL, prefix_end(start)
    if from_key:
        return start or NUL, NUL
    return start, end
