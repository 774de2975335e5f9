"""I21 (etcd's model): each write request creates exactly one revision.

A request that writes at least one key increments the revision by 1, and other requests leave it
unchanged. The changes in a revision are numbered 0 … n-1. Each lease in an expiry counts as a
separate request, and so does each of the pipelined ZooKeeper writes in an entry. The only
exception is the jump with which a restored cluster begins.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.store.statemachine.command import CommandKind
from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import AppliedEntry, canonical_history_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("OneRevisionPerWrite",)


class OneRevisionPerWrite(Invariant):
    """Compares the changes in each process's store with the revisions in its results."""

    number = "I21"
    title = (
        "A request that writes at least one key increments the revision by exactly 1; others "
        "leave it unchanged; sub-revisions are 0…n−1 in order."
    )
    source = "etcd model"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def started(self, p: Process) -> None:
        self._canon.resume(p)

    def installed(self, p: Process, index: int, term: int) -> None:
        self._canon.resume(p)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        before: int | None = None
        for item in self._canon.read(p, entries, results):
            if before is None:
                before = item.canon.before
            self._check(p, item, before)
            before = item.result.revision

    def _check(self, p: Process, item: AppliedEntry, before: int) -> None:
        index, revision, changes = item.entry.index, item.result.revision, item.changes
        if not changes:
            is_jump = item.canon.kind == CommandKind.JOIN_INCARNATION and revision > before
            if revision != before and not is_jump:
                raise self.violated(
                    f"{p.name}: entry {index} wrote nothing, but the revision went from {before} "
                    f"to {revision}"
                )
            return
        positions = [(change.revision, change.sub) for change in changes]
        expected, sub, main = [], 0, before + 1
        for change_revision, _ in positions:
            if change_revision != main:
                main, sub = main + 1, 0
            expected.append((main, sub))
            sub += 1
        if positions != expected or positions[-1][0] != revision:
            raise self.violated(
                f"{p.name}: entry {index} moved the revision from {before} to {revision} with "
                f"changes at {positions}"
            )
        expected_count = item.canon.expected.znode_revisions if item.canon.expected else 0
        if (
            revision != before + (expected_count or 1)
            and item.canon.kind != CommandKind.LEASE_EXPIRE
        ):
            raise self.violated(
                f"{p.name}: entry {index}, a single request, moved the revision from {before} to "
                f"{revision}"
            )
