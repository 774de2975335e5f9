"""I47 (etcd #11651): members at the same applied index have the same users, roles and tokens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.internals import users_of
from tests.sim.tracking.users import AuthState

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("AuthStateAgrees",)


class AuthStateAgrees(Invariant):
    """Checks after each batch, whether the process started from a log, a snapshot or a new
    store."""

    number = "I47"
    title = "The auth revision, users, roles and tokens are equal at equal applied index."
    source = "etcd #11651"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._seen: dict[str, tuple[object, AuthState]] = {}
        """The last pair compared for each process. Both values are immutable."""

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._canon.read(p, entries, results)
        expected = self._canon.users.at(entries[-1].index)
        auth = p.machine.auth
        seen = self._seen.get(p.name)
        if seen is not None and seen[0] is auth and seen[1] is expected:
            return
        self._seen[p.name] = auth, expected
        actual = users_of(p)
        for name, actual_value, expected_value in zip(
            AuthState._fields, actual, expected, strict=True
        ):
            if actual_value != expected_value:
                raise self.violated(
                    f"{p.name} has {name} {actual_value!r:.300} after entry {entries[-1].index}, "
                    f"expected {expected_value!r:.300}"
                )
