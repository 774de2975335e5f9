"""Defines which keys templates and environments see, and how a prefix contains them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

_SECRETS_PREFIX: Final = b"/kvstore/secrets/"


def directories_of(key: bytes) -> Iterator[bytes]:
    """Yields each prefix of the key that ends with a slash, shortest first."""
    end = 0
    while end := key.find(b"/", end) + 1:
        yield key[:end]


def is_secret(key: bytes) -> bool:
    """Whether a key holds an encrypted secret."""
    return key.startswith(_SECRETS_PREFIX)


def is_directory_marker(name: bytes, value: bytes) -> bool:
    """Whether a key, named relative to its prefix, only marks a directory, as in Consul."""
    return not value and (not name or name.endswith(b"/"))


def quoted(key: bytes) -> str:
    """Returns a key as it appears in messages."""
    return repr(key.decode(errors="backslashreplace"))
