"""The limits of a running member: queue lengths, batch sizes, time slices and timeouts.

Every data structure in this package is bounded by one of these. Where etcd has the same limit, its
value is used, so that both reject the same load at the same point.
"""

from __future__ import annotations

REQUEST_TIMEOUT_BASE_S = 5.0
"""The request timeout is this plus two election timeouts (7 s by default, as in etcd)."""

MAX_APPLY_LAG_ENTRIES = 5_000
"""Writes are rejected while this many committed entries are not applied yet."""

LONG_BATCH_SLICES = 8
"""The number of slices after which a batch is restarted so that it can commit in a thread. Up to
this size (4,096 keys), a commit takes about 10 ms."""

FOLLOWER_ACTIVE_S = 0.05
"""The period after a forwarded read during which a follower gets messages without delay. It is
short, so that occasional reads, such as logins and health probes, do not slow down all writes."""

DEFERRED_SEND_DELAY_S = 0.005
DEFERRED_SEND_BYTES = 128 * 1024
"""Under load, messages to followers outside the fastest quorum are batched for this long, or up to
this size."""

NOTICE_DELAY_S = 0.002
"""How long a commit notice waits for the next append, during a burst of writes."""
PROMPT_NOTICES_S = 0.02
"""How long notices are sent at once after two in a row have waited in vain."""

LEARNER_FAN_OUT = 10
"""The fan-out of the learner relay tree, for the leader and for each learner."""

RELAY_POLL_INTERVAL_S = 0.05
"""The delay between a learner's requests to its upstream learner."""

LEARNERS_PER_ROUND = 20
LEARNER_ROUND_INTERVAL_S = 0.05
"""After a write, the leader replicates to this many learners at a time, at this interval."""

MAX_QUEUED_WRITES = 20_000
MAX_QUEUED_WRITE_BYTES = 64 * 1024**2
"""Limits on the writes that wait for a leader or for the previous WAL write."""

MAX_PENDING_WRITES = 100_000
MAX_PENDING_WRITE_BYTES = 128 * 1024**2
"""Limits on the writes that have no response yet. If a disk stalls, they may stay in memory until
they time out."""

BACKLOG_TIMEOUT_FRACTION = 0.7
"""While too much of the log is uncommitted, a write is rejected after this fraction of its
timeout."""

MAX_WRITE_WORK_BYTES = 512 * 1024**2
MAX_WRITE_MEMORY_BYTES = 192 * 1024**2
MAX_COPIED_BYTES = 64 * 1024**2
MAX_SKIPPED_RECORDS = 2_000_000
"""Limits on one write: the work of applying it, its result, the values that it copies, and the
deleted keys and other versions that its ranges pass (see `kvstore.store.statemachine.cost`)."""

WORK_IN_FLIGHT_BYTES = 128 * 1024**2
GROWTH_IN_FLIGHT_BYTES = 8 * 1024**2
"""The work and the growth of the measured writes that are proposed together. Of the writes that
need about half of this or more, only one is proposed at a time."""

UNMEASURED_WORK_BYTES = 1024**3
"""What the pending writes that were not measured read if each value has the largest size."""

MAX_WRITES_IN_ADMISSION = 10_000
"""The number of writes that are being measured, or that wait for or hold a reservation."""

PROPOSE_CHUNK_BYTES = 1024**2
"""The size of the groups in which proposals enter Raft, so that a full log rejects only the
rest."""

APPLY_BATCH_ENTRIES = 1_024
APPLY_BATCH_BYTES = 8 * 1024**2
"""Limits on the entries applied in one store transaction. A batch also ends once what it has
written and its results reach this size."""
APPLY_BATCH_CHANGES = 1_024
"""A batch ends after a slice with this many changes. With that slice and one more entry, it stays
within OBSERVED_CHANGES_MAX, so that many small requests make no subscriber reload."""

APPLY_SLICE_OPERATIONS = 512
"""The number of key operations per apply slice (about 5 ms)."""
APPLY_SLICE_S = 0.01
"""A slice, or a held batch, also ends after this time. Small entries can read large values."""

SMALL_BATCH_BYTES = 256 * 1024
"""The size of a batch while the sweep of compacted versions must catch up."""

HELD_BATCH_ENTRIES = 2_048
HELD_BATCH_BYTES = 768 * 1024
"""Limits on a held batch, whose changes must stay within OBSERVED_CHANGES_MAX. A larger one is
worth its own store commit."""
HELD_ENTRIES = 4_096
HELD_ENTRY_BYTES = 4_096
"""The maximum number of held entries, and the size that counts as one entry. Each dirties at
most about one page of the key index, so this limits how long their commit blocks the event loop."""
HELD_TICKS = 10
HELD_TICK_ENTRIES = 2_048
"""While writes continue, entries are held for up to this many ticks, or until a tick finds this
many. A commit rewrites and verifies the pages above every changed leaf, so larger ones are cheaper
per entry."""

SLOW_APPLY_S = 0.1
"""The duration above which an apply counts as slow, as in etcd."""

SLICE_S = 0.005
"""The time after which interruptible work yields to the event loop."""

LOOP_STALL_S = 0.05
"""The duration above which a loop iteration is counted and logged as a stall."""

LARGE_RESPONSE_BYTES = 1024**2
"""The size from which a range response is assembled in a thread. From this size on, `bytes.join`
releases the GIL."""

MAX_WAITING_READS = 50_000
"""The maximum number of reads that wait for leader confirmation, and likewise for a free view."""

MAX_PINNED_VIEWS = 24
"""The maximum number of reads that hold a store transaction across loop iterations."""

MAX_PINNED_VIEWS_PER_CLIENT = MAX_PINNED_VIEWS // 2
"""The share of those that one client may hold, so that it cannot starve others."""

SHORT_TXN_KEYS = 8
"""A read-only transaction of at most this many single keys is queued with the reads of one key."""

UNPINNED_READS = 32
"""The maximum number of short reads that run on held entries. More are worth a store commit."""

READ_PIN_LIMIT_S = 30.0
"""The timeout of a running read, because its pinned view makes the store file grow."""

ROUND_DELAY_TURNS = 5
"""Under concurrent reads, the turns from the end of a ReadIndex round to the start of the next."""

READ_RETRY_S = 0.5
"""The time after which an unanswered ReadIndex round is retried with a new ID."""

MAX_RAFT_LOG_BYTES = 64 * 1024**2
"""The maximum size of persisted entries kept in memory. Older ones are read back on demand."""
REPLICATED_LOG_BYTES = 2 * 1024**2
"""The size of the log in memory beyond which entries that no member needs are unloaded."""

CONFIRMED_S = 0.1
"""The maximum time after a quorum confirmation during which a leader renews leases locally."""

LEASE_EXPIRY_WINDOW = 2 * APPLY_SLICE_OPERATIONS
"""The number of leases and attached keys whose expiry may be proposed but not applied yet."""
LEASE_EXPIRY_INTERVAL_S = 0.005
"""Leases whose deadlines are closer together than this share an entry."""
LEASE_EXPIRY_RETRY_S = 7.0
"""The time after which an unapplied lease expiry is proposed again."""
MAX_LEASE_BATCH = 500
"""The maximum number of keep-alives per RPC to the leader."""

LEASE_HOLD_CHECK_S = 1.0
"""The interval at which a held lease is rechecked."""
MAX_LEASES_EXAMINED = 2_500
"""The maximum number of lease deadlines examined at a time (about 2 µs each)."""
MAX_RENEWALS_PER_CALL = 10_000
"""The maximum number of leases per call of `LeaseCalls.renew`, and per RPC that it makes."""

LEASE_CHECKPOINT_INTERVAL_S = 300.0
"""The maximum time until a lease that is not renewed gets its first or next checkpoint."""
LEASE_CHECKPOINT_MIN_TTL_S = 10
"""Shorter leases get checkpoints only while leaders keep changing. Otherwise, a renewal that is
only a little late would have to wait for a commit."""
LEASE_CHECKPOINT_SCAN = 1_000
LEASE_CHECKPOINT_SCAN_S = 0.4
"""The number of leases examined for a checkpoint per tick, and the pause between scans."""

RENEWAL_BATCH = 256
RENEWAL_BATCH_AGE_S = 0.01
"""The maximum number of keep-alives that one read authorizes, and the maximum time between their
arrivals, because they share its timeout."""

LEASE_FORWARD_RETRY_S = 0.05
"""The delay between attempts to forward a keep-alive to the leader."""

HEALTHY_CONNECTION_S = 5.0
"""The minimum connection age for a member to be considered healthy in a membership check."""

LEARNER_READY_PERCENT = 90
"""The percentage of the leader's log that a learner must have to be promoted."""

PROPAGATION_POLL_S = 0.02
"""The polling interval while waiting for a membership change to propagate."""

CONF_CHANGE_RETRY_S = 0.05
"""The delay before retrying a membership change that Raft rejected temporarily."""

CORRUPT_ALARM_CHECK_S = 1.0
"""The interval at which a member looks for a CORRUPT alarm that a repair could clear."""
CORRUPTION_CHECK_DELAY_S = 0.2
"""The delay between chunks of the corruption check. Each chunk makes every member flush its held
entries."""

SNAPSHOT_MIN_WAL_BYTES = 64 * 1024**2
"""The minimum WAL growth between periodic snapshots."""
SNAPSHOT_MAX_WAL_BYTES = 1024**3
"""The WAL growth at which --snapshot-count no longer delays a snapshot."""
SNAPSHOT_FILES_RETAINED = 2

LOG_BEHIND_SNAPSHOT_BYTES = 8 * 1024**2
"""An existing snapshot is sent to a follower only if the WAL after it is at most this size or an
eighth of the data size, whichever is larger."""

SCRUB_INTERVAL_S = 60.0
SCRUB_BYTES_PER_S = 2 * 1024**2
"""The delay between checks of the store is the interval plus its size at this rate."""
SCRUB_FILES_EVERY = 10
"""One in this many checks also reads the snapshots and the log."""
SCRUB_LOG_BYTES = 128 * 1024
SCRUB_LOG_DELAY_S = 0.02
"""How much of the log one step reads, and the delay after it."""
WITNESS_SYNC_S = 1.0
"""The time without writes after which the log's witness is synced."""
DAMAGED_BYTES_MAX = 1024**3
"""The total size of the corrupt files that are kept while there is space."""
CRASHES_BEFORE_REBUILD = 2
"""The number of crashes by a fatal signal after which the store is rebuilt."""
REPAIR_LOG_INTERVAL_S = 10.0

SNAPSHOT_CHECK_S = 1.0
"""The interval between checks for whether a periodic snapshot is due."""

SNAPSHOT_POSTPONEMENT_S = 300.0
"""For how long a periodic snapshot that is due leaves the disk to backups and transfers. Those of
several gigabytes take minutes. A member whose disk is short does not wait."""

SNAPSHOT_RETRY_S = 10.0
"""The delay after a failed periodic snapshot. A full disk may stay full for a long time."""

SNAPSHOT_SEND_RETRY_S = 1.0
"""The delay after a failure to create or send a snapshot for a follower."""

SPACE_WAIT_S = 0.05
"""The interval at which a write that waits for disk space checks for it."""

MAX_BACKUPS = 16
"""The maximum number of concurrent backups. Each uses a process and a thread, and prevents the
store from reusing free pages."""
MAX_STREAM_GROWTH_BYTES = 256 * 1024**2
STREAM_GROWTH_CHECK_S = 1.0
"""The store growth allowed while a backup or snapshot is streamed, and the interval at which it is
checked. Beyond it, the rest is spooled to a file, so that the store can reuse pages."""
LIVE_SNAPSHOT_MIN_BYTES = 16 * 1024**2
"""The smallest store that is streamed to a follower. Writing a snapshot file of a smaller one is
faster than starting a subprocess."""
REPLAYED_ENTRY_COST_BYTES = 4096
REPLAYED_BYTE_COST = 2
"""The snapshot bytes that take as long as replaying one entry, and one byte of the log."""
REPLAY_COST_BYTES_MIN = 256 * 1024**2
"""A follower always replays a backlog up to this cost, which takes a few seconds."""
DELAYED_WRITE_S = 0.025
THROTTLED_STREAM_BYTES_PER_S = 128 * 1024**2
"""While an entry waits longer than this to be applied, each stream is limited to this rate."""

MIN_FREE_DISK_BYTES = 256 * 1024**2
"""The free space below which a member fences itself, unless its own files have taken it."""
ENOUGH_FREE_DISK_BYTES = MIN_FREE_DISK_BYTES + 64 * 1024**2
"""The free space at which a fenced member resumes. The margin keeps the next WAL segment from
fencing it again."""
DISK_TIMEOUT_S = 5.0
"""The minimum time after which a disk is considered stalled. An fsync can take two seconds."""
COMMIT_TIMEOUT_S = 30.0
"""The time after which a background commit is considered stalled. Committing millions of deletions
takes seconds."""
DISK_CHECK_S = 1.0
DISK_REPORT_TTL_S = 5.0
"""The validity of a peer's report of a disk problem."""

PUBLISH_RETRY_S = 1.0
"""The delay before a member retries publishing its name and client URLs."""

VERSION_CHECK_S = 4.0
"""The interval at which the leader checks whether the cluster version has been decided."""

REVISION_COMPACTION_CHECK_S = 300.0
"""The check interval of auto-compaction in revision mode."""

SIZE_COMPACTION_CHECK_S = 0.1
HISTORY_SPANS = 512
"""The check interval of auto-compaction by size, and its precision as a divisor of the quota."""
HISTORY_READ_CHANGES = 4_000
HISTORY_SLICE_CHANGES = 200
"""The number of changes that it measures in one view, and in one time slice."""

SPACE_CHECK_S = 1.0
SPACE_WARNING_INTERVAL_S = 3600.0
"""The check interval with ample room or without compaction by size, and that of warnings about a
filling store."""
JOURNAL_TRIM_RECORDS = 500
"""The maximum number of journal records that one command deletes (about 5 ms)."""

DEAD_SCAN_CHECK_S = 0.25
DEAD_SCAN_DELAY_S = 0.01
"""The interval of checks for whether deleted keys must be indexed, and the delay between slices."""

DEFRAG_CHECK_S = 5.0
DEFRAG_RETRY_S = 600.0
"""The check interval of automatic defragmentation, and the delay after a failure."""
DEFRAG_REPLAY_ENTRIES = 20_000
DEFRAG_REPLAY_BYTES = 64 * 1024**2
"""Limits on what a member applies while it copies its store, and must then apply to the copy."""

MAX_STREAM_CHUNK_KEYS = 10_000
FIRST_STREAM_CHUNK_KEYS = 10
"""The maximum and initial number of keys per chunk of a streamed range."""

MAX_HASHES_REQUESTED = 1_000
HASH_NOTICE_TIMEOUT_S = 1.0
"""The number of HashKV revisions to remember, and the timeout for notifying a peer of one."""

PEER_CALL_TIMEOUT_S = 5.0
STOP_TRANSFER_S = 2.0
"""The timeout of the leadership transfer at shutdown."""

JOIN_TIMEOUT_S = 10.0
JOIN_RETRY_S = 0.3
"""The timeout and retry interval for a joining member's first contact with its cluster."""

BOOTSTRAP_WAIT_S = 0.5
"""The time that an initial member waits for unresponsive members, which may have data."""

RESTART_CHECK_S = 1.0
"""The time that a restarting member waits for a peer to confirm that it has run before."""

WAITING_LOG_DELAY_S = 1.0
WAITING_LOG_INTERVAL_S = 60.0
"""The delay before a starting member logs what it is waiting for, and the repeat interval."""

FORCED_PEER_WAIT_S = 2.0
FORCED_ELECTIONS = 5
"""The time that --force-new-cluster waits for other members and, if any respond, the number of
election timeouts that it waits for their leader."""

JOIN_CHECK_TIMEOUT_S = 3.0
"""The timeout for forwarding a join check to the leader."""

UNSTARTED_MEMBERS_CHECK_S = 15.0
UNSTARTED_MEMBERS_WARN_S = 3600.0
"""The intervals at which the leader checks for, and warns about, never-started initial members."""

SWEEP_SLICE_REVISIONS = 100
SWEEP_SCAN_FACTOR = 5
"""The number of superseding revisions per sweep slice (1 to 3 ms), and the factor by which more
revisions may be scanned to find them. Slices are followed by the same delay as in etcd."""
SWEEP_QUOTA_BYTES = 128 * 1024
"""A slice has at most one revision per this much of the quota, because the file needs space for a
copy of each page that it changes."""
SWEEP_SLICES = 10
SWEEP_IDLE_S = 0.1
"""After this much idle time, the sweep runs this many slices between delays instead of one."""

REMOVAL_CHECK_ELECTIONS = 5
"""The number of leaderless election timeouts after which a member checks whether it was removed."""
