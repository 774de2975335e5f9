"""Only the proposer executes a transaction's reads, but all members must reach the same state."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import LeaseGrantRequest, TxnRequest
from kvstore.store.statemachine import StateMachine
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench

LEASE, COMPACTED, FUTURE = 7, 2, 10_000

READS: dict[str, dict[str, Any]] = {
    "key": {},
    "missing key": {"key": b"missing"},
    "range": {"range_end": b"z", "limit": 1, "sort_order": "DESCEND", "sort_target": "VALUE"},
    "count": {"range_end": b"\0", "count_only": True, "max_mod_revision": -1},
    "old revision": {"revision": COMPACTED + 1},
    "compacted revision": {"revision": COMPACTED},
    "negative revision": {"revision": -1},
    "future revision": {"limit": -1, "revision": FUTURE},
}
WRITES: list[list[dict[str, Any]]] = [
    [],
    [{"request_put": {"key": b"a", "value": b"new"}}],
    [{"request_put": {"key": b"b", "lease": LEASE}}, {"request_put": {"key": b"c"}}],
    [{"request_put": {"key": b"b"}}, {"request_put": {"key": b"c", "lease": LEASE + 1}}],
    [{"request_put": {"key": b"missing", "ignore_value": True}}],
    [{"request_delete_range": {"key": b"b", "prev_kv": True}}],
]


def prepared() -> Bench:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.apply(LeaseGrantRequest(ID=LEASE, TTL=60))
    for value in (b"1", b"2", b"3"):
        bench.put(b"a", value)
    bench.compact(COMPACTED + 1)
    return bench


@pytest.mark.parametrize("name", READS)
def test_proposer_and_follower_reach_the_same_state(name: str) -> None:
    proposer, follower = prepared(), prepared()
    read = {"request_range": {"key": b"a", **READS[name]}}
    for writes, position, holds in product(WRITES, range(3), (True, False)):
        taken = [*writes[:position], read, *writes[position:]]
        other = [{"request_put": {"key": b"other"}}]
        request = TxnRequest(
            compare=[{"key": b"a", "result": "GREATER" if holds else "EQUAL", "version": 0}],
            success=taken if holds else other,
            failure=other if holds else taken,
        )
        answered, skipped = proposer.apply(request), follower.apply(request, waiting=())
        assert (skipped.revision, skipped.error) == (answered.revision, answered.error), request
        assert follower.last.changes == proposer.last.changes, request
        assert follower.hash() == proposer.hash(), request
    is_rejected = name in ("compacted revision", "negative revision", "future revision")
    assert follower.pairs()[b"a"] == (b"3" if is_rejected else b"new")
