"""I30 (etcd): a transaction is atomic, and its compares see the state before it.

A failed transaction changes no keys, leases or revision. The expected effects and responses come
from a model written from the API specification.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.pb.rpc_pb2 import TxnResponse
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.results import DELETE
from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import AppliedEntry, canonical_history_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("AtomicTransactions", "difference")

_KINDS = frozenset((CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN))


def difference(item: AppliedEntry) -> str | None:
    """Describes how an entry's effect differs from the model's prediction, or returns None."""
    expected = item.canon.expected
    if expected is None:
        return None
    if item.result.error != expected.error:
        return f"the outcome is {item.result.error!r}, expected {expected.error!r}"
    actual = tuple(
        (change.revision, change.sub, change.kind == DELETE, change.kv) for change in item.changes
    )
    if actual != expected.events:
        return f"the changes are {actual[:4]}, expected {expected.events[:4]}"
    return None


class AtomicTransactions(Invariant):
    """Checks the first application of each put, delete and transaction. I28 covers the rest."""

    number = "I30"
    title = (
        "A transaction is atomic; its compares see the state before it; a failed one changes no "
        "keys, leases or revision."
    )
    source = "etcd"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for item in self._canon.read(p, entries, results):
            if item.canon.kind not in _KINDS:
                continue
            if item.result.error is not None and item.changes:
                raise self.violated(
                    f"{p.name}: entry {item.entry.index} was rejected ({item.result.error!r}) but "
                    f"changed {item.changes[0].key!r}"
                )
            if item.first:
                mismatch = difference(item)
                if mismatch is not None:
                    raise self.violated(f"{p.name}: entry {item.entry.index}: {mismatch}")
            if item.canon.kind == CommandKind.TXN and item.result.body:
                self._check_response(p, item)

    def _check_response(self, p: Process, item: AppliedEntry) -> None:
        expected = item.canon.expected
        if expected is None or expected.response is None:
            return
        actual = TxnResponse.FromString(item.result.body)
        if actual != expected.response:
            raise self.violated(
                f"{p.name}: transaction {item.entry.index} returned {actual!s:.300}, expected "
                f"{expected.response!s:.300}"
            )
