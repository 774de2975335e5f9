"""I55: a request that starts after its permission was revoked fails on every member.

A permission is revoked once any process has applied the revocation, because every later request
must be ordered after it. Serializable reads and watches may lag, but never return data that is
newer than the revocation.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.security.tokens import digest_of, index_of
from kvstore.store.machine.auth.asker import Asker, Proof
from tests.sim.observer import Invariant
from tests.sim.tracking.canon import canon_of
from tests.sim.tracking.users import refusal

if TYPE_CHECKING:
    from kvstore.store.machine import Result
    from raft.types import Entry
    from tests.sim.badges import Badge, Use
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("TakenRightsAreGone",)


class TakenRightsAreGone(Invariant):
    """Checks that each access was allowed by some state between its earliest valid index and
    now."""

    number = "I55"
    title = (
        "A request that starts after its permission was revoked fails, and no client sees a value "
        "or event that is newer than the revocation."
    )
    source = "linearizability"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canon_of(world)
        self._times: list[int] = [0]
        self._indexes: list[int] = [0]
        """The highest index applied by any process as of each time in `_times`."""
        self._revisions: list[int] = []
        self._made_by: list[int] = []
        """The index of the entry that created each revision in `_revisions`."""
        self.judged = 0
        """The number of accesses checked while authentication was enabled."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[Result]) -> None:
        canon = self._canon
        canon.read(p, entries, results)
        if canon.last_index == self._indexes[-1]:
            return
        for index in range(self._indexes[-1] + 1, canon.last_index + 1):
            revision = canon.revision_at(index)
            if revision is not None and (not self._revisions or revision > self._revisions[-1]):
                self._revisions.append(revision)
                self._made_by.append(index)
        self._times.append(self.world.now_ns)
        self._indexes.append(canon.last_index)

    def used(self, use: Use) -> None:
        users, last = self._canon.users, self._indexes[-1]
        if use.lags:
            place = bisect_left(self._revisions, use.revision)
            first = self._made_by[place] if place < len(self._made_by) else last
        else:
            # An entry applied at the same instant as the request may be ordered after it.
            first = self._indexes[bisect_right(self._times, use.began_ns - 1) - 1]
        who = self._asker(use.badge)
        self.judged += users.now.enabled
        why = None
        for state in users.between(first, last):
            why = refusal(state, who, use.needs, watching=use.watching)
            if why is None:
                return
        raise self.violated(
            f"{use.badge} received {'events' if use.watching else 'a response'} for {use.needs}, "
            f"which no state since entry {first} allows: {why}"
        )

    def _asker(self, badge: Badge) -> Asker:
        """Returns the principal that these credentials map to in the log."""
        if not badge.token:
            return Asker(Proof.CERTIFICATE, badge.user)
        index = index_of(badge.token)
        if index is not None:
            return Asker(Proof.LOGIN, badge.user, self._canon.users.at(index).revision)
        return Asker(Proof.TOKEN, badge.user, int.from_bytes(digest_of(badge.token)[:8]))
