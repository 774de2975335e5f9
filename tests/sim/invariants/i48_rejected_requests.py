"""I48 (Redis-Raft): a rejected request has no effect, and an indeterminate one has at most one.

Written values contain the client and a serial number, which identify the request. Values shared by
several requests are ignored.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.types import Entry
from tests.linear.history import Operation, Outcome
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of, kv_of
from tests.sim.tracking.written_values import values_written

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("RejectedRequestsHaveNoEffect",)


class RejectedRequestsHaveNoEffect(Invariant):
    """Compares the history with client responses, in whichever order they arrive."""

    number = "I48"
    title = (
        "A rejected request never takes effect; one with an unknown outcome takes effect at most "
        "once."
    )
    source = "Jepsen, Redis-Raft"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._owner: dict[bytes, tuple[int, int]] = {}
        """The (client, time) of the request that wrote each value, or (-1, -1) if several did."""
        self._rejected: set[tuple[int, int]] = set()
        self._done: dict[tuple[int, int], int] = {}
        """The revision at which each request took effect."""

    def invoked(self, op: Operation) -> None:
        request_id = (op.client, op.call)
        for _, value in values_written(op.request):
            owner = self._owner.setdefault(value, request_id)
            if owner != request_id:
                self._owner[value] = (-1, -1)

    def completed(self, op: Operation) -> None:
        if op.outcome is not Outcome.REFUSED:
            return
        request_id = (op.client, op.call)
        self._rejected.add(request_id)
        if request_id in self._done:
            raise self.violated(
                f"the request of client {op.client} was rejected ({op.error}), but took effect at "
                f"revision {self._done[request_id]}: {op.request!r:.200}"
            )

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for item in self._canon.read(p, entries, results):
            if item.first:
                for change in item.changes:
                    if change.kv and not change.kind:
                        self._took_effect(kv_of(change.kv).value, change.revision)

    def _took_effect(self, value: bytes, revision: int) -> None:
        owner = self._owner.get(value)
        if owner is None or owner == (-1, -1):
            return
        if owner in self._rejected:
            raise self.violated(
                f"the request of client {owner[0]} at {owner[1]} ns was rejected, but took effect "
                f"at revision {revision} ({value[:60]!r})"
            )
        first = self._done.setdefault(owner, revision)
        if first != revision:
            raise self.violated(
                f"the request of client {owner[0]} at {owner[1]} ns took effect at revision "
                f"{first} and again at {revision} ({value[:60]!r})"
            )
