"""Limits and slice sizes of the state machine."""

from __future__ import annotations

SLICE_RECORDS = 4_000
"""The number of version records that a read scans per slice (about 1 µs each)."""

SLICE_VALUES = 1_000
"""The number of key-value pairs fetched, hashed or checked per slice (2 to 5 µs each)."""

SLICE_BYTES = 4 * 1024**2
"""The number of bytes read, copied or hashed per slice (about 1 ms per MiB)."""

HASH_CHUNK_RECORDS = 500
HASH_CHUNK_BYTES = 256 * 1024
"""The size of the history chunks that members compare. Each takes less than a millisecond."""

SLICE_DELETES = 512
"""The number of keys deleted per slice (4 to 8 µs each)."""

CHANGES_MAX = 16_384
"""The maximum number of changes that a batch lists for watchers and caches."""
OBSERVED_CHANGES_MAX = 2_560
"""The maximum number of listed changes that one cache or subscriber processes, which it does
without yielding (3 to 12 µs each). If more concern it, it reads the store in slices."""

SLICE_OPERATIONS = 512
"""The number of transaction operations evaluated or executed per slice (10 µs per put)."""

SMALL_RANGE_KEYS = 16
SMALL_RANGE_RECORDS = 128
"""A held batch, which cannot yield, may read a range with fewer keys and scanned records."""

STALE_RUN = 24
"""The number of superseded versions, or of deleted keys, that a scan steps over before it seeks."""

DEAD_RANGES = 32_768
DEAD_BOUND_BYTES = 512
"""The number of ranges of deleted keys that are indexed, and the maximum length of their bounds.
New keys can split them into twice as many, which take about 12 MB, or 75 MB with long keys."""
DEAD_RECENT = 8_192
"""The number of recent deletions that are listed, for scans at an earlier revision."""
DEAD_SCAN_MIN = 1_000
DEAD_SCAN_DIVISOR = 4
"""Deleted keys outside those ranges cause a background scan once there are this many, plus the live
keys divided by this, or once requests have passed that many."""
DEAD_STEP_KEYS = SLICE_RECORDS // 2
"""The number of deleted keys that one step of that scan covers, at two versions each."""

VERSION_CACHE_ENTRIES = 32_768
VERSION_KEY_BYTES = 256
"""The capacity and maximum key length of the cache of latest versions, which saves the next write
to a key a search and the verification of its pages. It takes at most about 24 MB, or 52 MB with
decoded znodes."""

COUNT_CACHE_ENTRIES = 256
"""The number of cached range counts. A client may page through a range at a much older revision."""

COUNT_SEGMENT_KEYS = 512
COUNT_SEGMENTS = 16_384
"""The number of keys per counted segment, and the maximum number of segments. Segments grow in
larger stores."""
COUNT_RANGE_KEYS = 32
"""The minimum number of keys in a range that gets its own segment, counted as for
RANGE_CACHE_KEYS."""
COUNT_EXACT_SEGMENTS = 1_024
"""With this many segments, short ranges get none, and counted ones are not split. Each split leaves
a gap that the next count of an enclosing range must scan separately."""
COUNT_BOUNDARY_BYTES = 512
"""The maximum key length for a segment boundary. With these limits, the counts take about 5 MB, or
30 MB with long keys."""
COUNT_CHANGES = 16_384
"""The number of key creations and deletions that are tracked individually. The list is trimmed when
it reaches twice this length."""
SLICE_COUNTED = 1_000
"""The number of version records that a count scans per slice (1 to 3 µs each)."""

FOLDER_COUNTED = 1_000
FOLDER_COUNTED_ALL = 100_000
"""The maximum number of keys counted per folder and per response. Beyond it, `more` is set."""

SLICE_VERSIONS = 10
"""The number of versions of a key read per slice. Each may be as large as a request."""

LOOK_BYTES = 1024
SWEPT_BYTES_PER_REVISION = 5 * LOOK_BYTES
"""The sweep skips the first version of a key, which supersedes nothing. Skipping this many bytes
costs as much as deleting one version. Each record is charged an extra LOOK_BYTES."""

SWEEP_HASHED_RECORDS = 1_000
SWEEP_HASHED_BYTES = 1024**2
"""The number of records and bytes hashed per slice before a sweep (1 to 2 ms)."""

REMOVAL_LOOKS = 16
"""The cost of deleting one version, in scanned versions."""

OVERWRITTEN_GAP = 100
OVERWRITTEN_RANGES = 1024
"""The shortest run of revisions that the sweep skips, and the maximum number of tracked ranges."""

KEY_SWEEP_LOOKS = 40
KEY_SWEEP_REMOVALS = 10
"""How many versions the key-order sweep scans and deletes in the time that the default sweep takes
to delete one."""
KEY_SWEEP_VERSIONS = 4096
"""The minimum number of versions in the store for which the key-order sweep is worthwhile."""
KEY_SWEEP_LISTED = 500_000
"""The maximum number of orphaned revisions that the key-order sweep accumulates (9 MB)."""
KEY_SWEEP_BYTES = 1024**2
"""The total key size that the key-order sweep buffers before it deletes the versions."""

LEASE_TTL_MAX_S = 9_000_000_000
"""etcd's maximum lease TTL."""

FOLDER_CACHE_BYTES = 16 * 1024**2
"""The capacity of the folder cache: about 200,000 names of 30 bytes."""

RANGE_CACHE_BYTES = 32 * 1024**2
"""The capacity of the range cache: about 100,000 pairs of 100 bytes."""
RANGE_CACHE_KEYS_ONLY_BYTES = 16 * 1024**2
"""Its further capacity for pairs without values: about 100,000 keys of 25 bytes."""
RANGE_CACHE_BLOCKS = 4096
"""The maximum number of cached blocks. Every change locates its block by binary search."""
RANGE_CACHE_KEYS = 4
"""The minimum number of keys in a cached block. A key counts once for each of its versions."""
RANGE_CACHE_PAIR_MAX = 4096
"""The maximum size of a cached pair. For larger ones, copying costs more than the lookup."""
RANGE_CACHE_ENTRY_BYTES = 96
"""The memory overhead of a cache entry in addition to its key and pair."""
RANGE_CACHE_SLICES = 4
"""The maximum number of blocks that one request may add once the cache is half full, so that a full
scan cannot flush it."""

SLICE_BATCH = 128
"""The number of BATCH items applied per slice (about 40 µs each, including the journal)."""

ZNODE_KEYS_MAX = 4
"""The keys that a ZooKeeper operation can change: a node, its index entry, its counters and its
parent's counters. The first byte of a ZNODES payload is this times the operations, or 0."""

LOCK_DELAY_MAX_NS = 60 * 10**9
"""Longer lock delays are capped, because a delay cannot be canceled."""

INTERNAL_PREFIX = b"/kvstore/"
"""The prefix of the keys that members and their APIs manage."""

JOURNAL_PREFIX = b"/kvstore/services/"
"""The key prefix of service instances, whose changes are journaled."""

JOURNAL_MAX_RECORDS = 1_000_000
JOURNAL_MAX_AGE_MS = 7 * 24 * 3600 * 1000
"""The journal's retention limits. The oldest records beyond either are deleted."""
JOURNAL_STEP_MAX_MS = 60_000
"""The most that one command can advance the age clock. While there are records, a timestamped
command is applied every ten seconds, so real elapsed time is counted in full."""

JOURNAL_PRUNED_PER_RECORD = 2
JOURNAL_PRUNED_PER_COMMAND = 64
"""The number of old records pruned per new record and per timestamped command."""

REVISION_GAPS_PREFIX = b"/kvstore/revision-gaps/"
"""Has a key for each raise of the revision. Its value is the number of skipped revisions."""
