"""Limits of the JSON API."""

from __future__ import annotations

SPLIT_BYTES = 4 * 1024
"""Bytes of a stream scanned for object boundaries between opportunities to yield."""

BUFFERED_BYTES = SPLIT_BYTES
"""A body that has been received, and is at most this long, is read and parsed immediately."""

KEEP_ALIVE_BYTES = 64
KEEP_ALIVE_CACHE_ENTRIES = 4096
"""The size and number of the keep-alive bodies whose encoded form is cached."""

TEXT_FACTOR = 2
"""Maximum size of a JSON request as a multiple of the message size limit. Base64 alone adds a
third."""

LEVELS_MAX = 99
"""Maximum message nesting depth, enough for 48 levels of transactions. Protobuf's limit is 100."""

CHUNK_BYTES = 32 * 1024
"""Larger messages are converted to JSON in chunks of about this size (1 to 2 ms each), yielding to
the event loop in between."""
