"""State machine settings. They can differ between members, so outcomes must not depend on them.

Anything that depends on a setting is resolved before proposing and recorded in the entry. Logs from
early versions omit two such values. Their meaning must never change, so each member still uses its
own setting for those entries. Settings that only tests change are the same on all members.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.store.statemachine.limits import (
    JOURNAL_MAX_AGE_MS,
    JOURNAL_MAX_RECORDS,
    JOURNAL_PREFIX,
)
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES


@dataclass(frozen=True, slots=True)
class StateMachineConfig:
    """The state machine settings. The defaults match etcd's."""

    min_lease_ttl_s: int = 2
    """The minimum lease TTL: 1.5 election timeouts, rounded up. The proposer enforces it, and each
    member enforces it for entries that are not flagged as final (see `leases`)."""
    max_learners: int = 1
    """The learner limit for changes that do not carry their own (see `membership`)."""
    quota_bytes: int = DEFAULT_QUOTA_BYTES
    """0 selects etcd's default of 2 GiB, and a negative value is unlimited. Used only by
    `StateMachine.over_quota`."""
    quota_counts_use: bool = False
    """Whether the quota counts the pages in use instead of the file."""
    history_fills_quota: bool = False
    """Whether compactions begin only at the quota, so that a full store is the normal state."""
    journal_prefix: bytes = JOURNAL_PREFIX
    """The prefix of the keys whose changes are journaled. Empty matches all keys."""
    journal_max_records: int = JOURNAL_MAX_RECORDS
    journal_max_age_ms: int = JOURNAL_MAX_AGE_MS
