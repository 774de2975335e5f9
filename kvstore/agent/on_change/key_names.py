"""Defines which keys templates and environments see, and how a prefix contains them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

SECRETS_PREFIX: Final = b"/kvstore/secrets/"
_BOOKKEEPING: Final = b"/.kvstore/"
"""The path segment under which kvstore keeps its own records, such as a prefix's history."""


def as_directory(prefix: bytes) -> bytes:
    """Returns the prefix with a final slash, so that `/shop` does not match `/shopping`."""
    return prefix if prefix.endswith(b"/") else prefix + b"/"


def directories_of(key: bytes) -> Iterator[bytes]:
    """Yields each prefix of the key that ends with a slash, shortest first."""
    end = 0
    while end := key.find(b"/", end) + 1:
        yield key[:end]


def hidden_directory(key: bytes) -> bytes:
    """Returns the directory of secrets or internal records that contains the key, or b""."""
    if key.startswith(SECRETS_PREFIX):
        return SECRETS_PREFIX
    position = (b"/" + key).find(_BOOKKEEPING)
    return b"" if position < 0 else key[: position + len(_BOOKKEEPING) - 1]


def is_directory_marker(name: bytes, value: bytes) -> bool:
    """Whether a key, named relative to its prefix, only marks a directory, as in Consul."""
    return not value and (not name or name.endswith(b"/"))


def quoted(key: bytes) -> str:
    """Returns a key as it appears in messages."""
    return repr(key.decode(errors="backslashreplace"))
