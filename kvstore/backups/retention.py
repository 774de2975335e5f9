"""Decides which backups to delete after a new one has been verified."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.backups.manifest import Manifest

__all__ = ("expired",)


def expired(
    backups: Sequence[Manifest], verified: Manifest, *, count: int, age_s: float
) -> list[Manifest]:
    """Returns the backups that are neither among the newest `count` nor younger than `age_s`.

    A limit of 0 is unset, and nothing expires without limits. Only predecessors of `verified` can
    expire: backups with its cluster ID and lineage, and no later revision. They are ordered by
    revision, because the clocks of the members that took them may differ.
    """
    if not verified.lineage or not (count or age_s):
        return []
    predecessors = [
        each
        for each in backups
        if (each.cluster_id, each.lineage) == (verified.cluster_id, verified.lineage)
        # Strictly ordered, so that two members never delete each other's new backup.
        and _order(each) < _order(verified)
    ]
    beyond_count = sorted(predecessors, key=_order, reverse=True)[max(count - 1, 0) :]
    now = verified.time
    if predecessors and verified.interval_s:
        # One backup from a clock that is far ahead must not expire all the others.
        now = min(now, max(predecessors, key=_order).time + 2 * verified.interval_s)
    return [each for each in beyond_count if not age_s or now - each.time > age_s]


def _order(backup: Manifest) -> tuple[int, float, str]:
    return backup.revision, backup.time, backup.name
