"""Finds members that have applied the same log entries and yet have different revisions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple


class AppliedState(NamedTuple):
    """The revision that a member has after the entries up to an index."""

    cluster_id: int
    applied_index: int
    revision: int


def applied_state(first: Any, read_status: Callable[[], Any]) -> AppliedState | None:
    """Returns the state in a StatusResponse, or None if a second response differs.

    The index and the revision of a member that is applying entries may not belong together.
    """
    before, after = (
        AppliedState(status.header.cluster_id, status.raftAppliedIndex, status.header.revision)
        for status in (first, read_status())
    )
    return before if before == after and before.applied_index else None


def divergences(states: Mapping[str, AppliedState | None]) -> Iterator[str]:
    """Describes each group of members that differ. `states` has the members' names as keys."""
    groups: defaultdict[tuple[int, int], dict[str, int]] = defaultdict(dict)
    for name, state in states.items():
        if state is not None:
            groups[state.cluster_id, state.applied_index][name] = state.revision
    for (_, index), revisions in groups.items():
        if len(set(revisions.values())) > 1:
            summary = ", ".join(f"{name} has {revision}" for name, revision in revisions.items())
            yield f"members have different revisions at applied index {index}: {summary}"
