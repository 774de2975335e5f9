"""Every bound of a running member, in one place: queues, batches, slices and waits.

Nothing in this package grows without one of these numbers stopping it. Where etcd has the same
bound, its value is used, so that the same load is refused at the same point.
"""

from __future__ import annotations

REQUEST_TIMEOUT_BASE_S = 5.0
"""A request waits this long plus two election timeouts for its outcome (etcd: 7 s by default)."""

MAX_APPLY_LAG_ENTRIES = 5_000
"""Writes are refused while this many committed entries are neither applied nor foreseen."""

MAX_FORESEEN_ENTRIES = 50_000
MAX_FORESEEN_BYTES = 64 * 1024**2
"""How many entries, and how many bytes of them, may be answered before they are applied, while a
long one is being applied. It is about a second's worth."""

FORESIGHT_AFTER_SLICES = 2
"""If a batch needs more slices than this, the entries behind it are looked at ahead of time."""

ANSWERED_FIRST_ENTRIES = 4
"""If no more entries than this are committed at once, plain puts among them are answered
before they are applied."""

LONG_BATCH_SLICES = 8
"""A batch that needs more slices is begun anew, in a way that can be committed off the loop. Up to
this size (4,096 keys) the commit takes about 10 ms."""

NOTICE_PAUSE_S = 0.005
"""While writes follow each other faster than this, followers hear of a commit with the next write.
Of the last commit they hear after twice this time at most."""
FOLLOWER_ASKS_S = 1.0
"""For this long after a follower asked something for a client of its own, it hears of
every commit at once."""

THRIFT_PAUSE_S = 0.005
THRIFT_BYTES = 64 * 1024
"""While single writes, or rounds of reads, follow each other closely, those for a follower that no
majority needs wait for this long, or until they have this size."""

APPLY_PAUSE_S = 0.005
"""For this long a follower lets committed entries wait for more, if nobody waits
for them or watches."""

LEARNERS_FED = 10
"""The leader feeds so many learners, and each learner so many others."""

FOLLOWING_PAUSE_S = 0.05
"""Pause after which a learner asks the one that feeds it for more."""

LEARNERS_AT_ONCE = 20
LEARNERS_PAUSE_S = 0.05
"""After a write so many learners are told, and after this pause the next ones, if there are any,
and those for which there is more."""

WRITES_FOLLOW_S = 0.002
"""While the log is written to more often than this, the loop polls and does not sleep."""

CPU_KEPT_S = 0.001
CPU_WANTED_S = 0.25
"""If another program takes the CPU from a polling loop, and keeps it for longer than the first
value, it has work of its own. The loop then sleeps instead, for as long as the second value. (Other
members return the CPU sooner.)"""

MAX_QUEUED_WRITES = 20_000
MAX_QUEUED_WRITE_BYTES = 64 * 1024**2
"""How much may wait for a leader, or for the WAL write before it; more writes are refused."""

MAX_PENDING_WRITES = 100_000
MAX_PENDING_WRITE_BYTES = 128 * 1024**2
"""How much may be unanswered; more writes are refused. If the disk of a member hangs, it may have
to hold their requests until their time is over."""

CROWDED_OUT_PART = 0.7
"""If too much is uncommitted, a write that has waited for this part of its time is refused."""

PROPOSE_CHUNK_BYTES = 1024**2
"""Proposals enter Raft in groups of about this size, so that a full log refuses only the rest."""

APPLY_BATCH_ENTRIES = 1_024
APPLY_BATCH_BYTES = 8 * 1024**2
"""One store transaction applies at most this much."""

APPLY_SLICE_OPERATIONS = 512
"""Key operations of one slice of an apply (about 5 ms)."""

HELD_BATCH_ENTRIES = APPLY_SLICE_OPERATIONS // 2
HELD_BATCH_BYTES = 256 * 1024
"""A larger batch is committed to the store by itself, which is worth it at this size."""
HELD_ENTRIES = 1_024
HELD_ENTRY_BYTES = 4_096
"""How many entries may be applied without being in the store yet, and how large each is taken to
be. None is held for longer than a tick, either."""

SLOW_APPLY_S = 0.1
"""A batch that takes longer is counted as slow (etcd's figure)."""

SLICE_S = 0.005
"""After this long, work that can be split gives the loop back."""

LONG_TURN_S = 0.05
"""A loop turn longer than this is counted and logged, because others waited for it."""

LARGE_ANSWER_BYTES = 1024**2
"""An answer to a range of this size or more is put together in a thread. (From this size on, a join
lets go of the interpreter.)"""

MAX_ANSWERS_IN_THREAD_BYTES = 512 * 1024**2
"""How much of large answers may wait to be put together. A read that would add one
beyond that is refused."""

MAX_WAITING_READS = 50_000
"""How many linearizable reads may wait for confirmation, and how many reads for a free view."""

MAX_PINNED_VIEWS = 24
"""How many reads may hold a store transaction across loop turns."""

MAX_PINNED_VIEWS_OF_ONE = MAX_PINNED_VIEWS // 2
"""How many of these one client may have, so that others find room beside it."""

READ_PIN_LIMIT_S = 30.0
"""A read that runs longer is abandoned, because its pinned view makes the store file grow."""

READ_RETRY_S = 0.5
"""If a ReadIndex round is not answered within this time, it is asked again with a new id."""

MAX_RAFT_LOG_BYTES = 64 * 1024**2
"""How much of the log stays in memory once it is on disk. The rest is read back
when it is needed."""

CONFIRMED_S = 0.1
"""A leader renews leases without asking anybody for at most this long after it was confirmed."""

LEASE_EXPIRIES_PER_S = 1_000
LEASE_EXPIRY_RETRY_S = 7.0
"""If a proposed expiry is not applied within this time, it is proposed again."""
MAX_LEASE_BATCH = 500
"""How many leases one expiry entry names, and how many keep-alives one call to
the leader carries."""

LEASE_HOLD_CHECK_S = 1.0
"""How often a lease whose end is held back is looked at again."""
MAX_LEASES_LOOKED_AT = 5_000
"""How many leases' deadlines are looked at in one tick (about 2 µs each)."""
MAX_RENEWALS_PER_CALL = 10_000
"""How many leases one call of `Node.renew_leases` may renew, and one question to the leader."""

LEASE_FORWARD_PAUSE_S = 0.05
"""Pause between two attempts to reach the leader with a keep-alive."""

HEALTHY_CONNECTION_S = 5.0
"""How long a member must have been connected to count in a membership check."""

LEARNER_READY_PERCENT = 90
"""A learner may be promoted when its log reaches this share of the leader's."""

NEWS_PAUSE_S = 0.02
"""Pause between two questions whether a change of members has got around."""

CONF_CHANGE_RETRY_S = 0.05
"""Pause before a membership change that Raft refused for now is offered again."""

COMPARISON_REST_S = 0.2
"""Pause between two pieces of the history that members compare. For each piece every member brings
what it holds into the store."""

SNAPSHOT_MIN_WAL_BYTES = 64 * 1024**2
"""No periodic snapshot is made before the WAL has grown by this much since the last one."""
SNAPSHOT_FILES_KEPT = 2

LOG_BEHIND_SNAPSHOT_BYTES = 8 * 1024**2
"""A follower is sent a snapshot with no more log behind it than this, or than an
eighth of the data."""

SNAPSHOT_CHECK_S = 1.0
"""How often the rule for periodic snapshots is checked."""

SNAPSHOT_RETRY_S = 10.0
"""Pause after a periodic snapshot has failed, because the disk may stay full for long."""

SNAPSHOT_SEND_RETRY_S = 1.0
"""Pause before the next attempt to send a follower a snapshot that could not be made or sent."""

MAX_BACKUPS = 16
"""How many backups may be under way at once. Each has a process and a thread, and
keeps the store from using space again."""
MAX_BACKUP_GROWTH_BYTES = 256 * 1024**2
BACKUP_GROWTH_CHECK_S = 1.0
"""How often the store's growth is checked while a backup is read from it, and how much it may grow.
After that the rest goes to a file first, so that the store's pages can be used again."""

MIN_FREE_DISK_BYTES = 256 * 1024**2
"""A member with less free space than this stands aside, before the log or the
store itself can fail."""
ENOUGH_FREE_DISK_BYTES = MIN_FREE_DISK_BYTES + 64 * 1024**2
"""The member takes part again from here on. There is some room to spare, so that the log's next
file does not send it away at once."""
DISK_PATIENCE_S = 5.0
"""A disk that is busy for less than this is slow, and does not hang. An fsync
may take two seconds."""
COMMIT_PATIENCE_S = 30.0
"""A commit to the store that has taken this long in its thread may never end. (One of millions of
deletions takes seconds.)"""
DISK_CHECK_S = 1.0
DISK_NEWS_S = 5.0
"""For this long a member is believed to have trouble with its disk after it has said so."""

PUBLISH_RETRY_S = 1.0
"""Pause before a member offers its name and client URLs to the cluster again."""

VERSION_CHECK_S = 4.0
"""How often the leader checks whether the cluster version is decided."""

REVISION_COMPACTION_CHECK_S = 300.0
"""How often auto-compaction in revision mode looks at the revision."""

MAX_STREAM_CHUNK_KEYS = 10_000
FIRST_STREAM_CHUNK_KEYS = 10
"""How many keys the chunks of a streamed range have, the first one and the largest."""

MAX_HASHES_ASKED = 1_000
TELL_HASH_ASKED_S = 1.0
"""How many revisions are remembered whose hash was asked for, and how long HashKV waits for a
member to hear of one."""

PEER_CALL_TIMEOUT_S = 5.0
STOP_TRANSFER_S = 2.0
"""How long a stopping leader waits for a successor."""

JOIN_TIMEOUT_S = 10.0
JOIN_ATTEMPT_PAUSE_S = 0.3
"""How long a member that joins asks for a member of its cluster, and how often."""

LOOK_FOR_CLUSTER_S = 0.5
"""How long a founder that may begin waits for members that do not answer, because
they may have data."""

WAITING_UNTOLD_S = 1.0
WAITING_TOLD_S = 60.0
"""How soon a founder says for whom it waits, and how often it repeats that."""

FORCED_SILENCE_S = 2.0
FORCED_ELECTIONS = 5
"""How long --force-new-cluster waits for other members, and then, if any
answer, for their leader."""

NEWCOMER_PATIENCE_S = 3.0
"""How long a member waits for its leader when a member with an empty disk asks it."""

UNSEEN_FOUNDERS_CHECK_S = 15.0
UNSEEN_FOUNDERS_TOLD_S = 3600.0
"""How often the leader checks whether all founders have run, and how often it warns of
those that have not."""

SWEEP_SLICE_REVISIONS = 100
SWEEP_LOOKS = 5
"""How many superseding revisions a slice of the background sweep goes through (1 to 3 ms),
and how many times as many revisions it looks at to find them. After that it rests for as
long as etcd does."""
SWEEP_SLICES = 10
SWEEP_CALM_S = 0.1
"""Once nobody has asked for anything for this long, the sweep does this many slices between two
rests, and otherwise one."""

REMOVAL_CHECK_ELECTIONS = 5
"""After this many election timeouts without a leader, a member asks whether it was removed."""
