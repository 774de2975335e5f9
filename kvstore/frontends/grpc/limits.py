"""Limits of the gRPC front end."""

from __future__ import annotations

REQUEST_OVERHEAD_BYTES = 512 * 1024
"""Bytes by which a message may exceed `max_request_bytes` before the transport rejects it."""

SMALL_REQUEST_BYTES = 256 * 1024
"""Four times the largest instance. Parsing a larger map would block the event loop."""

TAKE_MESSAGES = 64
"""Maximum messages that a transport takes from a session in one batch."""

TAKE_BYTES = 1024 * 1024
"""Maximum bytes that a transport takes from a session in one batch. A single message may be
larger."""

GATEWAY_TAKE_BYTES = 64 * 1024
"""Batch size for in-process callers, which must re-encode each message."""

KEEP_ALIVES_IN_FLIGHT = 128
"""Maximum pending keep-alives per stream. Reading is paused at this limit."""

KEEP_ALIVE_CACHE_ENTRIES = 1024
"""Maximum decoded keep-alive requests that are cached. Each takes under 400 bytes."""

SNAPSHOT_CHUNK_BYTES = 248 * 1024
"""Chunk size of the Snapshot stream: whole sectors, and a divisor of the blocks that are read."""

LEADER_CHECKS = 3
"""Consecutive checks without a leader (one per election timeout) after which a `hasleader` stream
is closed."""

MAX_CLIENT_VERSIONS = 64
"""Maximum distinct `client-api-version` label values. Further versions are recorded as "other"."""

TXN_LEVELS_MAX = 48
"""Maximum transaction nesting depth. It keeps the response below the protobuf decoders' limit of
100 nested messages."""

TXN_INLINE_BYTES = 32 * 1024
"""Transactions above this size may hold very many operations, so they are validated in batches."""

TXN_CHECK_BATCH_SIZE = 1024
"""Operations of a large transaction validated per event loop iteration (3 ms)."""
