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
from kvstore.store.statemachine.auth.principal import AuthMethod, Principal
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.users import authorization_error

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.workloads.credentials import AccessRecord, Credentials
    from tests.sim.world import World

__all__ = ("RevokedPermissionsDenied",)


class RevokedPermissionsDenied(Invariant):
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
        self._canon = canonical_history_of(world)
        self._times: list[int] = [0]
        self._indexes: list[int] = [0]
        """The highest index applied by any process as of each time in `_times`."""
        self._revisions: list[int] = []
        self._made_by: list[int] = []
        """The index of the entry that created each revision in `_revisions`."""
        self.checked = 0
        """The number of accesses checked while authentication was enabled."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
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

    def used(self, use: AccessRecord) -> None:
        users, last = self._canon.users, self._indexes[-1]
        if use.lags:
            position = bisect_left(self._revisions, use.revision)
            first = self._made_by[position] if position < len(self._made_by) else last
        else:
            # An entry applied at the same instant as the request may be ordered after it.
            first = self._indexes[bisect_right(self._times, use.sent_ns - 1) - 1]
        principal = self._principal(use.credentials)
        self.checked += users.now.enabled
        denial = None
        for state in users.between(first, last):
            denial = authorization_error(state, principal, use.needs, watching=use.watching)
            if denial is None:
                return
        raise self.violated(
            f"{use.credentials} received {'events' if use.watching else 'a response'} for "
            f"{use.needs}, which no state since entry {first} allows: {denial}"
        )

    def _principal(self, credentials: Credentials) -> Principal:
        """Returns the principal that these credentials map to in the log."""
        if not credentials.token:
            return Principal(AuthMethod.CERTIFICATE, credentials.user)
        index = index_of(credentials.token)
        if index is not None:
            return Principal(
                AuthMethod.LOGIN, credentials.user, self._canon.users.at(index).revision
            )
        return Principal(
            AuthMethod.TOKEN, credentials.user, int.from_bytes(digest_of(credentials.token)[:8])
        )
