"""Treats the keys that users choose as paths, in which a slash separates directories."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

_QUOTED_BYTES_MAX: Final = 200


def as_directory(prefix: bytes) -> bytes:
    """Returns a prefix with a final slash, so that /shop does not include /shopping."""
    return prefix if prefix.endswith(b"/") else prefix + b"/"


def directories_of(key: bytes) -> Iterator[bytes]:
    """Yields each prefix of the key that ends with a slash, shortest first."""
    end = 0
    while end := key.find(b"/", end) + 1:
        yield key[:end]


def quoted(key: bytes) -> str:
    """Returns a key as an error message shows it."""
    return repr(key[:_QUOTED_BYTES_MAX].decode(errors="backslashreplace"))
