"""The bounds of the consensus core, with their units; every queue in `raft` ends at one of them."""

from __future__ import annotations

from typing import Final

__all__ = (
    "APPEND_BYTES_MAX",
    "BACKLOG_FETCH_BYTES",
    "COMMITTED_ENTRIES_PER_READY_MAX",
    "ENTRY_MEMORY_BYTES",
    "ENTRY_OVERHEAD_BYTES",
    "FORWARDED_READ_TIMEOUTS",
    "HEIR_PAUSE_TICKS",
    "INFLIGHT_APPENDS_MAX",
    "INFLIGHT_BYTES_MAX",
    "LEARNER_BEATS_PER_TIMEOUT",
    "PROBE_BYTES_MAX",
    "READS_WAITING_MAX",
    "UNAPPLIED_BYTES_MAX",
    "UNCOMMITTED_BYTES_MAX",
    "UNCOMMITTED_BYTES_MIN",
    "WIRE_INTEGER_MAX",
    "WRITE_PATIENCE_TIMEOUTS",
)

APPEND_BYTES_MAX: Final = 1024 * 1024
"""Bytes of entries in one append message. A larger entry travels alone."""

INFLIGHT_APPENDS_MAX: Final = 256
"""Append messages that a follower has not acknowledged yet."""

INFLIGHT_BYTES_MAX: Final = 32 * 1024 * 1024
"""Bytes of entries that a follower has not acknowledged yet."""

LEARNER_BEATS_PER_TIMEOUT: Final = 3
"""Heartbeats that a learner gets within an election timeout. When it has heard none for so long, it
believes that there is no leader."""

PROBE_BYTES_MAX: Final = 4096
"""Bytes of entries in an append while the leader does not know yet where the logs meet. Such an
append may be rejected, and is repeated at every sign of life until it is answered."""

UNCOMMITTED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Memory for proposals that a quorum, or the leader's own disk, does not have yet. Without a limit,
they would fill the leader's memory while one of these two takes no more entries."""

UNCOMMITTED_BYTES_MIN: Final = 256 * 1024
"""This much may always be proposed, however long commits take."""

BACKLOG_FETCH_BYTES: Final = 4 * 1024 * 1024
"""Bytes of committed entries that are read back from files at a time, to be applied."""

UNAPPLIED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Memory for entries that were handed out and are not applied yet. Further ones wait in the log."""

ENTRY_MEMORY_BYTES: Final = 200
"""Memory that an entry takes beside its data."""

COMMITTED_ENTRIES_PER_READY_MAX: Final = 8192
"""Entries handed out for applying at once: the size of one state machine transaction."""

READS_WAITING_MAX: Final = 65_536
"""Reads that wait for a round, on a leader, or for the leader's answer, on a follower."""

WRITE_PATIENCE_TIMEOUTS: Final = 5
"""Election timeouts after which a write that is still under way counts as one that never ends.

A change of leaders may cost as much as a wait of one or two, so a disk that is only slow now and
then should not cause any."""

FORWARDED_READ_TIMEOUTS: Final = 3
"""Election timeouts after which a forwarded read without an answer counts as lost."""

ENTRY_OVERHEAD_BYTES: Final = 16
"""Bytes that an entry counts for beside its data, so that no message has a million empty ones."""

WIRE_INTEGER_MAX: Final = 2**64 - 1
"""Every integer of the protocol fits 64 bits without sign."""

HEIR_PAUSE_TICKS: Final = 2
"""Voters that have given up their leader campaign so many ticks after each other. They notice its
end up to one tick apart, and an election takes less than another one."""
