"""Decides which backups to delete after a new one has been verified."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise, starmap

from kvstore.extensions.backups.manifest import Manifest


def expired(
    backups: Sequence[Manifest],
    verified: Manifest,
    *,
    count: int,
    age_s: float,
    first_revision: int = 0,
) -> list[Manifest]:
    """Returns the backups that are neither among the newest `count` nor younger than `age_s`.

    A limit of 0 is unset, and nothing expires without limits. Only predecessors of `verified` can
    expire: scheduled backups with its cluster ID and lineage, and a revision from `first_revision`,
    at which its history began, to its own.

    A backup is kept if it is among the newest by revision, because the members' clocks may differ,
    or by time, because it may come from a cluster whose disks were copied to create this one.
    """
    if not verified.lineage or not (count or age_s):
        return []
    predecessors = [
        each
        for each in backups
        if (each.cluster_id, each.lineage) == (verified.cluster_id, verified.lineage)
        and not each.manual
        and each.revision >= first_revision
        # Strictly ordered, so that two members never delete each other's new backup.
        and _order(each) < _order(verified)
    ]
    newest_first = [verified, *sorted(predecessors, key=_order, reverse=True)]
    dated = (each for each in newest_first if each.time <= verified.time + verified.interval_s)
    recent = sorted(dated, key=lambda each: -each.time)[:count]
    elapsed = accumulate(starmap(_gap_s, pairwise(newest_first)), initial=0.0)
    return [
        each
        for each, elapsed_s in list(zip(newest_first, elapsed, strict=True))[max(count, 1) :]
        if each not in recent and (not age_s or min(elapsed_s, verified.time - each.time) > age_s)
    ]


def _gap_s(newer: Manifest, older: Manifest) -> float:
    """Returns the time between consecutive backups, but at most two intervals, so that a clock
    that jumps ahead does not expire all earlier backups."""
    limit_s = 2 * max(newer.interval_s, older.interval_s) or math.inf
    return min(max(newer.time - older.time, 0.0), limit_s)


def _order(backup: Manifest) -> tuple[int, float, str]:
    return backup.revision, backup.time, backup.name
