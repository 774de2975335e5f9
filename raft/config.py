"""The immutable, validated settings of a node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from raft.limits import (
    APPEND_BYTES_MAX,
    INFLIGHT_APPENDS_MAX,
    INFLIGHT_BYTES_MAX,
    UNCOMMITTED_BYTES_MAX,
    WRITE_STALL_TIMEOUTS,
)
from raft.types import NO_NODE

__all__ = ("Config",)


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of a node. Durations are in ticks, whose length the caller chooses.

    `random(n)` returns an integer in [0, n). It randomizes election timeouts and is the only source
    of randomness, so the same seed and inputs produce the same outputs. Raises ValueError for
    invalid settings.
    """

    node_id: int
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    max_append_bytes: int = APPEND_BYTES_MAX
    max_inflight_appends: int = INFLIGHT_APPENDS_MAX
    max_inflight_bytes: int = INFLIGHT_BYTES_MAX
    max_uncommitted_bytes: int = UNCOMMITTED_BYTES_MAX
    write_stall_timeouts: int = WRITE_STALL_TIMEOUTS
    votes_from_term: int = 0
    """The node votes only for candidates whose last entry has at least this term. Set it if the
    node may have lost its log: all such candidates have every entry that it helped to commit."""
    repair_term: int = 0
    """Set it if the node has lost its log: a term above all in which it voted or acknowledged
    entries. The node then starts in at least that term, and is part of no quorum until it has an
    entry of that term or a later one (docs/internals/repair.md)."""
    random: Callable[[int], int] = field(kw_only=True)

    def __post_init__(self) -> None:
        if self.node_id <= NO_NODE:
            raise ValueError(f"node_id must be positive, not {self.node_id}")
        if self.heartbeat_ticks < 1:
            raise ValueError(f"heartbeat_ticks must be at least 1, not {self.heartbeat_ticks}")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError(
                f"election_ticks ({self.election_ticks}) must exceed heartbeat_ticks "
                f"({self.heartbeat_ticks}), or followers will time out between heartbeats"
            )
        for name in (
            "max_append_bytes",
            "max_inflight_appends",
            "max_inflight_bytes",
            "max_uncommitted_bytes",
            "write_stall_timeouts",
        ):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1")
