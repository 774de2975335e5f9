"""Defines which keys templates and environments see, and how a prefix contains them."""

from __future__ import annotations

from typing import Final

_SECRETS_PREFIX: Final = b"/kvstore/secrets/"


def is_secret(key: bytes) -> bool:
    """Whether a key holds an encrypted secret."""
    return key.startswith(_SECRETS_PREFIX)


def is_directory_marker(name: bytes, value: bytes) -> bool:
    """Whether a key, named relative to its prefix, only marks a directory, as in Consul."""
    return not value and (not name or name.endswith(b"/"))
