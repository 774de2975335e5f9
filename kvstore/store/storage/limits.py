"""Limits and sizes of the storage layer."""

from __future__ import annotations

from typing import Final

SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically. Every WAL batch starts on a sector boundary."""

SEGMENT_BYTES: Final = 64 * 1024**2
"""The size of a WAL segment, allocated at creation."""

ZERO_AHEAD_BYTES: Final = 64 * 1024
"""The unit in which the space after small WAL batches is overwritten with zeros."""

RECORD_BYTES_MAX: Final = 1024**3
"""The maximum size of a WAL batch. A larger length in a file indicates corruption."""

ENTRIES_RECORD_BYTES: Final = 1024**2
"""Entries totaling more than this are split across records. A single larger entry gets its own
record."""

SIZE_MARK_BYTES: Final = 256 * 1024
"""The granularity at which the WAL maps entries to byte offsets, for the snapshot policy."""

SNAPSHOT_CHUNK_BYTES_MAX: Final = 4 * 1024**2
"""The maximum size of a snapshot chunk. A larger one indicates corruption."""

THROTTLED_READ_BYTES: Final = 128 * 1024
THROTTLED_WRITE_BYTES: Final = 256 * 1024
THROTTLED_FREE_BYTES: Final = 2 * 1024**2
"""The chunk sizes for throttled reads, writes and truncation. A WAL sync waits for at most one
chunk. The sizes were tuned by the p99 sync latency during bulk I/O (the `snapshot-p99`
and `snapshot-own-p99` loads of `python -m benchmarks scenarios`).
"""

SNAPSHOT_CHUNK_BYTES: Final = 2 * THROTTLED_READ_BYTES - 8 * 1024
"""The payload that one checksum covers in a member's own snapshot. With its frame header and the
partial blocks at both ends, a chunk takes two throttled reads."""

SNAPSHOT_SYNC_BYTES: Final = 8 * 1024**2
"""The sync interval while writing a snapshot, so that the WAL never waits for the whole file."""

RECEIVED_WRITE_BYTES: Final = 8 * 1024**2
RECEIVED_SYNC_BYTES: Final = 128 * 1024**2
"""The write size and the sync interval while receiving a snapshot. The member appends no entries
meanwhile, so it can sync less often, which lets the disk write faster."""

KEY_BYTES_MAX: Final = 400
"""The maximum key length in an ordinary table, and the segment length of a long key.

LMDB allows 511 bytes, which is enough for a segment, an 8-byte node ID and a marker byte.
"""

MAP_BYTES_MIN: Final = 64 * 1024**3
"""The minimum LMDB map size. It reserves address space, not disk space."""

MAP_QUOTA_FACTOR: Final = 4
"""The map size as a multiple of the quota, if that exceeds the minimum."""

PREALLOCATE_BYTES_MIN: Final = 1024**2
PREALLOCATE_BYTES_MAX: Final = 8 * 1024**2
"""The minimum and maximum space preallocated at the end of the store file. It is written on the
event loop, at about 1 ms per MiB."""
LARGE_VALUE_BYTES: Final = 64 * 1024
"""No space is preallocated while the store grows mostly by values of at least this size."""

READERS_MAX: Final = 1024
"""The maximum number of concurrent read transactions."""

SPARE_TXNS: Final = 16
"""The number of finished read transactions that are kept, because reusing one is cheaper than
beginning a new one."""

COPY_CHUNK_BYTES: Final = SNAPSHOT_CHUNK_BYTES
"""The chunk size for streaming a copy of the store."""

STREAM_BLOCK_BYTES: Final = 4 * SNAPSHOT_CHUNK_BYTES
"""How much of a backup or snapshot a thread passes to the event loop at a time."""

COPY_PIPE_BYTES: Final = 1024**2
"""How far LMDB may run ahead of the consumer of a copy. This is the size of one LMDB write."""
