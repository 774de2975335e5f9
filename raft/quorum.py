"""Quorum arithmetic, independent of the rest of Raft."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum

__all__ = (
    "VoteResult",
    "committed_index",
    "has_quorum",
    "majority",
    "vote_result",
)


class VoteResult(Enum):
    """The status of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voters: int) -> int:
    """Returns the size of a majority of `voters`."""
    return voters // 2 + 1


def committed_index(matches: Collection[int]) -> int:
    """Returns the highest index stored by a majority of match indexes; 0 without voters."""
    if not matches:
        return 0
    ascending = sorted(matches)
    return ascending[(len(ascending) - 1) // 2]


def has_quorum(voters: Collection[int], present: Collection[int]) -> bool:
    """Returns whether `present` includes a majority of `voters`. Non-voters are ignored."""
    count = sum(1 for voter in voters if voter in present)
    return count >= majority(len(voters))


def vote_result(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Returns the status of an election, ignoring votes from nodes outside `voters`.

    LOST means that a majority is impossible even if all outstanding votes are granted.
    """
    needed = majority(len(voters))
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    rejected = sum(1 for voter in voters if votes.get(voter) is False)
    if granted >= needed:
        return VoteResult.WON
    if len(voters) - rejected < needed:
        return VoteResult.LOST
    return VoteResult.PENDING
