"""Picks the backups to restore from a destination that several clusters may share.

A cluster ID does not identify the data. A restored cluster has a new ID, while an empty cluster
that is created with the same flags has the old one. The lineage distinguishes these cases.

A restored cluster is either the successor of its source or a clone that runs alongside it, as in a
rehearsal. Both have the source's lineage, so it counts as the successor only if there is evidence
that the source had stopped. The source must have taken no backup since the restored cluster's
first, and one of these must hold:

- The restored cluster has taken a backup more than two of the source's intervals, plus 10 s, after
  the source's last.
- Both have the same peer URLs and took backups on the same host, without a reboot or a new
  container in between.

A cluster that runs on a copy of the disks has both the ID and the lineage of its source. It shows
only in that the revisions of successive backups go down.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from operator import attrgetter
from typing import Final

from kvstore.extensions.backups.manifest import Manifest
from kvstore.extensions.backups.objects import BackupError

_MAX_SKEW_S: Final = 60.0
"""How far a backup's time may be ahead of another host's clock."""
_TAKEOVER_S: Final = 10.0
"""How late a backup can be even with a short interval, if the member whose turn it is fails."""


def of_one_cluster(
    backups: Sequence[Manifest], cluster_id: int | None, location: str, lineage: str = ""
) -> list[Manifest]:
    """Returns one cluster's backups, at least one. Both lists are sorted oldest first.

    Raises BackupError instead of guessing, if several lineages match, or several clusters of which
    none is the successor of all others.
    """
    if not backups:
        raise BackupError(f"no backups found in {location}; check the destination")
    matching = [each for each in backups if each.matches(cluster_id, lineage)]
    if not matching:
        raise _choice_error(f"no backups in {location} match", backups)
    misdated = _misdated(matching)
    dated = [each for each in matching if each not in misdated]
    clusters: dict[int, list[Manifest]] = {}
    for each in dated:
        clusters.setdefault(each.cluster_id, []).append(each)
    newest = clusters.pop(dated[-1].cluster_id)
    problem = f"{location} has backups of several clusters"
    if len({each.lineage for each in matching} - {""}) > 1 or (
        clusters and _lacks_lineage(matching)
    ):
        raise _choice_error(problem, matching)
    for other in clusters.values():
        if not _is_successor(newest, other):
            source, clone = (each[0].cluster_id for each in sorted((other, newest), key=_start))
            raise _choice_error(f"{problem}, and {clone:x} may be a clone of {source:x}", matching)
    _reject_diverged(newest, location)
    return [each for each in misdated if each.cluster_id == newest[0].cluster_id] + newest


def latest_of(
    backups: Sequence[Manifest], cluster_id: int | None, location: str, lineage: str = ""
) -> Manifest:
    """Returns one cluster's newest backup. Raises BackupError if times and revisions disagree."""
    latest = of_one_cluster(backups, cluster_id, location, lineage)[-1]
    # Includes the apparent predecessors, because a wrong clock can reverse the order of clusters.
    matching = [each for each in backups if each.matches(cluster_id, lineage)]
    highest = max(matching, key=lambda each: (each.revision, each.time))
    if highest.revision > latest.revision:
        raise BackupError(
            f"cannot choose a backup: {latest.name} has the latest time, but {highest.name} has a "
            "higher revision; a clock was wrong, a member was stale, or the cluster was "
            "recreated or restored with --continue-history; replace --latest with a name, as in "
            f"{location.rstrip('/')}/NAME"
        )
    return latest


def _reject_diverged(backups: Sequence[Manifest], location: str) -> None:
    """Raises BackupError if one cluster ID's scheduled backups are not from a single history."""
    scheduled = [each for each in backups if each.lineage and not each.manual]
    highest = accumulate(scheduled, partial(max, key=attrgetter("revision")))
    for earlier, later in zip(highest, scheduled, strict=True):
        if earlier.revision > later.revision and earlier.time + _MAX_SKEW_S < later.time:
            raise BackupError(
                f"cannot choose a backup: {later.name} is newer than {earlier.name}, which has a "
                "higher revision; a cluster on a copy of the disks also takes backups, or a clock "
                f"was wrong; name the backup, as in {location.rstrip('/')}/NAME"
            )


def _misdated(backups: Sequence[Manifest]) -> list[Manifest]:
    """Returns the backups from the future that a later one of the same cluster has replaced."""
    limit = time.time() + _MAX_SKEW_S
    revisions = {each.cluster_id: each.revision for each in backups if each.time <= limit}
    return [
        each
        for each in backups
        if each.time > limit and each.revision <= revisions.get(each.cluster_id, 0)
    ]


def _start(backups: Sequence[Manifest]) -> float:
    """Returns the time of a cluster's first backup."""
    return min(each.first_time or each.time for each in backups)


def _is_successor(backups: Sequence[Manifest], source: Sequence[Manifest]) -> bool:
    """Returns whether a cluster started after `source` had stopped.

    It must have taken over the source's addresses, or the source must have missed two backups.
    """
    if _start(backups) < source[-1].time:
        return False
    if ({each.site for each in backups} & {each.site for each in source}) - {""}:
        return True
    # Earlier versions record no interval, and a restored cluster usually has the same flags.
    intervals = (each.interval_s for each in reversed([*backups, *source]))
    interval_s = next(filter(None, intervals), 0)
    return not interval_s or backups[-1].time > source[-1].time + 2 * interval_s + _TAKEOVER_S


def _lacks_lineage(backups: Sequence[Manifest]) -> bool:
    """Returns whether one of the clusters has no scheduled backup with a lineage. Manual backups
    do not show whether a cluster has stopped."""
    known = {each.cluster_id for each in backups if each.lineage and not each.manual}
    return any(each.cluster_id not in known for each in backups)


def _choice_error(problem: str, backups: Sequence[Manifest]) -> BackupError:
    latest = {(each.cluster_id, each.lineage): each for each in backups}
    choices = "; ".join(
        f"--cluster-id={each.cluster_id:x}"
        + (f" --lineage={each.lineage}" if each.lineage else "")
        + f" (latest: {each.name})"
        for each in sorted(latest.values(), key=lambda each: -each.time)
    )
    return BackupError(f"cannot choose a backup: {problem}; specify one of: {choices}")
