"""Runs the watch hub's random walks and oracle against the real state machine.

Every write is also applied to the model, which must see the same changes. The oracle checks the
hub's output on compacted and partly swept views, for both store implementations.
"""

from __future__ import annotations

import random
from pathlib import Path
from unittest import mock

import pytest

from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.storage.store import Store
from kvstore.store.watch import limits
from kvstore.store.watch.history import HistoryView
from tests.props.watch_world import TINY, World, walk
from tests.unit.store.statemachine.kit import Bench
from tests.unit.store.statemachine.stores import open_store
from tests.unit.store.watch.model import Change, ModelHistory, create, hub_on, pump_dry, take


class MachineHistory(ModelHistory):
    """A state machine and a model that receive the same writes."""

    def __init__(self, store: Store, seed: int) -> None:
        super().__init__()
        self.bench = Bench(store)
        self.rng = random.Random(seed)

    def view(self) -> HistoryView:  # type: ignore[override]
        return self.bench.machine.view()

    def commit(self, *operations: tuple[bytes, bytes | None]) -> list[Change]:
        expected = super().commit(*operations)
        ops = [
            RequestOp(request_delete_range=DeleteRangeRequest(key=key))
            if value is None
            else RequestOp(request_put=PutRequest(key=key, value=value))
            for key, value in operations
        ]
        assert self.bench.apply(TxnRequest(success=ops)).error is None
        assert self.bench.last is not None
        actual = [
            Change._make(getattr(change, name) for name in Change._fields)
            for change in self.bench.last.changes
        ]
        assert actual == expected
        assert self.bench.machine.revision == self.revision
        self.bench.machine.sweep(self.rng.randrange(1, 4))
        return actual

    def compact(self, revision: int) -> None:
        super().compact(revision)
        assert self.bench.apply(CompactionRequest(revision=revision)).error is None


@pytest.mark.parametrize(("kind", "seeds"), [("memory", range(6)), ("lmdb", range(6, 8))])
@pytest.mark.patches
def test_long_random_walk_on_state_machine_preserves_watch_guarantees(
    kind: str, seeds: range, tmp_path: Path
) -> None:
    for seed in seeds:
        store = open_store(kind, tmp_path / str(seed))
        with mock.patch.multiple(limits, **TINY):
            world = walk(World(2, MachineHistory(store, seed)), seed)
        assert world.history.compact_revision > 0
        store.close()


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_watch_at_compact_revision_sees_deletion(kind: str, tmp_path: Path) -> None:
    """Holds even after everything below is swept (etcd #18089, #19179)."""
    store = open_store(kind, tmp_path / "db")
    history = MachineHistory(store, 1)
    history.commit((b"a", b"1"))
    history.commit((b"a", None))
    history.commit((b"b", b"1"))
    history.compact(3)
    history.bench.sweep()
    hub = hub_on(history)
    stream = hub.open(lambda: None)
    stream.request(create(b"a", b"c", start_revision=3, prev_kv=True))
    pump_dry(hub)
    _created, replayed = take(stream)
    assert [(event.type, event.kv.key) for event in replayed.events] == [(1, b"a"), (0, b"b")]
    assert not any(event.HasField("prev_kv") for event in replayed.events)
    store.close()
