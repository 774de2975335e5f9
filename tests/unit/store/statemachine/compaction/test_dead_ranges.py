"""The work of a scan does not depend on the number of deleted keys."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import pytest

from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine import StateMachine, run
from tests.support.memory_store import MemoryReadTxn, MemoryStore
from tests.support.sizes import nightly
from tests.unit.store.statemachine.kit import Bench

HOLDERS = 5
NAMES: dict[str, Callable[[int], bytes]] = {
    "ascending": lambda number: b"lock/%09d" % number,
    "descending": lambda number: b"lock/%09d" % (10**8 - number),
    "random": lambda number: b"lock/%016x" % random.Random(number).getrandbits(64),
}


@pytest.fixture
def scanned(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Collects the key of each record that a scan reads."""
    keys: list[bytes] = []
    scan = MemoryReadTxn.scan

    def counting(*arguments: object, **options: object) -> Iterator[tuple[bytes, bytes]]:
        for record in scan(*arguments, **options):
            keys.append(record[0])
            yield record

    monkeypatch.setattr(MemoryReadTxn, "scan", counting)
    return keys


def churn(bench: Bench, name: Callable[[int], bytes], numbers: range) -> None:
    """Creates keys, and deletes each once there are HOLDERS later ones."""
    for first in numbers[::50]:
        requests: list[object] = []
        for number in range(first, first + 50):
            requests.append(PutRequest(key=name(number)))
            requests.append(DeleteRangeRequest(key=name(number - HOLDERS)))
        bench.apply_all(requests)


def idle(bench: Bench) -> None:
    while bench.machine.index_deleted_keys():
        pass


def scan_in_every_way(bench: Bench, age: int) -> None:
    span = {"key": b"lock/", "range_end": b"lock0"}
    for options in ({}, {"keys_only": True}, {"count_only": True}, {"sort_target": "CREATE"}):
        assert bench.range(**span, **options).count == HOLDERS
    assert bench.range(**span, revision=bench.machine.revision - age).count == HOLDERS
    with bench.machine.view() as view:
        assert len(run(view.keys(b"lock/"))) == len(run(view.names(b"lock/", bool))) == HOLDERS
        assert run(view.list_level((b"", None), 0, b"/", 10)).folders[0].count == HOLDERS
    compare = Compare(**span, target="VERSION", result="GREATER")
    read = RequestOp(request_range=RangeRequest(**span))
    assert bench.txn(TxnRequest(compare=[compare], success=[read])).succeeded


@pytest.mark.parametrize("count", [2_500, nightly(200_000)])
@pytest.mark.parametrize("order", NAMES)
def test_scans_skip_former_holders(order: str, count: int, scanned: list[bytes]) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.put(b"z")
    idle(bench)
    steps = (
        lambda: churn(bench, NAMES[order], range(count)),
        bench.reopen,
        lambda: churn(bench, NAMES[order], range(count, 2 * count)),
    )
    for step in steps:
        step()
        idle(bench)
        scanned.clear()
        scan_in_every_way(bench, 0 if step == bench.reopen else 6)
        assert len(scanned) < 10 * (HOLDERS + 1) * 60
    scanned.clear()
    bench.delete(b"lock/", b"lock0")
    idle(bench)
    assert len(scanned) < (HOLDERS + 1) * 60


def test_requests_cause_a_scan_of_what_they_pass(scanned: list[bytes]) -> None:
    """The deletions are too few to justify a scan of all keys."""
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.apply_all(PutRequest(key=b"other/%d" % number) for number in range(9_000))
    idle(bench)
    churn(bench, NAMES["ascending"], range(1_500))
    assert not bench.machine.index_deleted_keys()
    bench.range(b"lock/", b"lock0", keys_only=True)
    scanned.clear()
    idle(bench)
    assert not any(key.startswith(b"other/8") for key in scanned)
    scanned.clear()
    assert len(bench.range(b"lock/", b"lock0", keys_only=True).kvs) == HOLDERS
    assert len(scanned) < 100


@pytest.mark.parametrize("batch_entries", [1, 30])
def test_writes_that_leave_no_idle_time_build_the_index(
    batch_entries: int, scanned: list[bytes]
) -> None:
    """After a restart, a member catches up with entries that each scan the former keys."""
    bench = Bench(MemoryStore(StateMachine.TABLES))
    churn(bench, NAMES["ascending"], range(2_500))
    bench.reopen()
    scanned.clear()
    for _ in range(30 // batch_entries):
        request = DeleteRangeRequest(key=b"lock/", range_end=b"lock0")
        bench.apply_all([request] * batch_entries)
    assert len(scanned) < 10 * 2 * 2_500  # what ten of the requests would scan without it
    assert bench.range(key=b"lock/", range_end=b"lock0").count == 0


def test_a_batch_that_builds_the_index_hides_no_key_before_it_commits() -> None:
    bench, span = Bench(MemoryStore(StateMachine.TABLES)), {"key": b"lock/", "range_end": b"lock0"}
    churn(bench, NAMES["descending"], range(2_500))
    churn(bench, NAMES["ascending"], range(500))
    bench.reopen()
    batch = bench.machine.begin([bench.entry(DeleteRangeRequest(**span))])
    while not batch.apply(1):
        pass
    assert len(bench.range(**span).kvs) == 2 * HOLDERS
    batch.abandon()
    assert bench.delete(**span).error is None
    assert len(bench.last.changes) == 2 * HOLDERS


def test_reads_do_not_keep_a_batch_open() -> None:
    """Long keys are never indexed, so every read passes them."""
    bench = Bench(MemoryStore(StateMachine.TABLES))
    churn(bench, lambda number: NAMES["ascending"](number).ljust(600), range(2_500))
    batch = bench.machine.begin([bench.entry(PutRequest(key=b"k"))])
    with bench.machine.view() as view:
        run(view.keys(b"lock/"))
    assert batch.step()
