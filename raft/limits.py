"""Limits of the `raft` package. Every queue is bounded by one of them."""

from __future__ import annotations

from typing import Final

__all__ = (
    "APPEND_BYTES_MAX",
    "BACKLOG_FETCH_BYTES",
    "CAMPAIGN_STAGGER_TICKS",
    "COMMITTED_ENTRIES_PER_READY_MAX",
    "ENTRY_MEMORY_BYTES",
    "ENTRY_OVERHEAD_BYTES",
    "FORWARDED_READ_TIMEOUTS",
    "INFLIGHT_APPENDS_MAX",
    "INFLIGHT_BYTES_MAX",
    "LEARNER_BEATS_PER_TIMEOUT",
    "PROBE_BYTES_MAX",
    "READS_WAITING_MAX",
    "UNAPPLIED_BYTES_MAX",
    "UNCOMMITTED_BYTES_MAX",
    "UNCOMMITTED_BYTES_MIN",
    "WIRE_INTEGER_MAX",
    "WRITE_STALL_TIMEOUTS",
)

APPEND_BYTES_MAX: Final = 1024 * 1024
"""The maximum size of the entries in one append. A larger entry is sent alone."""

INFLIGHT_APPENDS_MAX: Final = 256
"""The maximum number of unacknowledged appends per follower."""

INFLIGHT_BYTES_MAX: Final = 32 * 1024 * 1024
"""The maximum size of unacknowledged entries per follower."""

LEARNER_BEATS_PER_TIMEOUT: Final = 3
"""The number of heartbeats per election timeout that a learner receives. After a full timeout
without one, it considers the cluster leaderless."""

PROBE_BYTES_MAX: Final = 4096
"""The maximum size of the entries in a probe. A probe may be rejected, and is resent after every
heartbeat reply until the follower replies to it."""

UNCOMMITTED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The memory limit for proposals that are not yet both committed and on the leader's disk. Without
it, they would exhaust memory while the quorum or that disk is stalled."""

UNCOMMITTED_BYTES_MIN: Final = 256 * 1024
"""The amount of uncommitted data that is always allowed, however slow commits are."""

BACKLOG_FETCH_BYTES: Final = 4 * 1024 * 1024
"""The size of each read when applying a backlog from the log files."""

UNAPPLIED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The memory limit for entries returned in a Ready but not yet applied. The rest wait in the
log."""

ENTRY_MEMORY_BYTES: Final = 200
"""The memory overhead of an entry in addition to its data."""

COMMITTED_ENTRIES_PER_READY_MAX: Final = 8192
"""The maximum number of committed entries per Ready, which is one state machine transaction."""

READS_WAITING_MAX: Final = 65_536
"""The maximum number of reads waiting for a round (leader) or for the leader's reply (follower)."""

WRITE_STALL_TIMEOUTS: Final = 5
"""The number of election timeouts after which an outstanding write is considered stalled.

A leader change can cost one or two timeouts itself, so an occasionally slow disk should not trigger
one.
"""

FORWARDED_READ_TIMEOUTS: Final = 3
"""The number of election timeouts after which a forwarded read without a reply is considered
lost."""

ENTRY_OVERHEAD_BYTES: Final = 16
"""The size charged per entry in addition to its data, which limits empty entries per message."""

WIRE_INTEGER_MAX: Final = 2**64 - 1
"""All protocol integers are unsigned 64-bit values."""

CAMPAIGN_STAGGER_TICKS: Final = 2
"""The stagger between the campaigns of voters that have lost their leader. They detect the loss up
to one tick apart, and an election takes less than another tick."""
