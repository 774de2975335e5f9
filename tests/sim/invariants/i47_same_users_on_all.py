"""I47 (etcd #11651): members at the same applied index have the same users, roles and tokens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.observer import Invariant
from tests.sim.tracking.canon import canon_of
from tests.sim.tracking.inside import users_of
from tests.sim.tracking.users import State

if TYPE_CHECKING:
    from kvstore.store.machine import Result
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("SameUsersOnAll",)


class SameUsersOnAll(Invariant):
    """Checks after each batch, whether the process started from a log, a snapshot or a new
    store."""

    number = "I47"
    title = "The auth revision, users, roles and tokens are equal at equal applied index."
    source = "etcd #11651"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canon_of(world)
        self._seen: dict[str, tuple[object, State]] = {}
        """The last pair compared for each process. Both values are immutable."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[Result]) -> None:
        self._canon.read(p, entries, results)
        wanted = self._canon.users.at(entries[-1].index)
        auth = p.machine.auth
        seen = self._seen.get(p.name)
        if seen is not None and seen[0] is auth and seen[1] is wanted:
            return
        self._seen[p.name] = auth, wanted
        found = users_of(p)
        for name, mine, theirs in zip(State._fields, found, wanted, strict=True):
            if mine != theirs:
                raise self.violated(
                    f"{p.name} has {name} {mine!r:.300} after entry {entries[-1].index}, expected "
                    f"{theirs!r:.300}"
                )
