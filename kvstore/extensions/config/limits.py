"""The limits of configurations and of their history."""

from __future__ import annotations

from typing import Final

HISTORY_ROOT: Final = b"/kvstore/config/"
"""The prefix of all stored versions."""

KEYS_MAX: Final = 20_000
"""The keys of a prefix, and those that one request changes. All other writes wait while a member
applies them."""
SIZE_FACTOR: Final = 3
"""The keys and values of a prefix may take this multiple of --max-request-bytes."""
PREFIX_BYTES_MAX: Final = 1_024
MESSAGE_BYTES_MAX: Final = 1_024
AUTHOR_BYTES_MAX: Final = 256

VERSIONS_MAX: Final = 100
PREFIX_HISTORY_BYTES_MAX: Final = 16 * 1024**2
HISTORY_BYTES_MAX: Final = 128 * 1024**2
"""The limits of one prefix's history, and that of all of them."""
HISTORY_DIVISOR: Final = 4
"""A small store gives all histories this fraction of its share for internal records, and one
prefix this fraction of that."""
VERSION_BYTES_MIN: Final = 4_096
"""What a version counts at least, which limits the number of those that a member indexes."""

CONCURRENT_REQUESTS: Final = 4
"""The requests that one member works on at a time. Each is of a different client."""
MEMORY_FACTOR: Final = 12
"""A request reserves this multiple of the largest configuration, for all its copies."""
ATTEMPTS_MAX: Final = 20
RETRY_DELAY_S: Final = 0.05
"""How often an apply is tried while others change its keys, and the longest delay in between."""

FILE_BYTES_MAX: Final = 64 * 1024**2
"""The largest file that the CLI reads, also after it has expanded YAML's aliases."""
NESTING_MAX: Final = 64
"""The levels of mappings and lists that a file may have."""
