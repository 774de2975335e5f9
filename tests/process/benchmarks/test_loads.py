"""Runs the benchmark loads against real members and checks that every response is counted."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import calls
from benchmarks.operations import transfers
from benchmarks.operations.growth import growth
from benchmarks.operations.maintenance import backup, compaction, page
from benchmarks.operations.sizes import Sizes
from benchmarks.scenarios.loads import Timing, run_load
from benchmarks.scenarios.rows import LOADS, Row
from benchmarks.scenarios.specials import run_special
from benchmarks.sides import Kind, Side, StoreError
from tests.support.servers import KVSTORE
from tests.support.tools import require

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.timeout(120)]
TIMING = Timing(seconds=0.3, warmup_s=0.1)


def test_every_load_on_one_member(tmp_path: Path) -> None:
    with Side.running(Kind("one", KVSTORE), tmp_path, 1) as side:
        for load in LOADS:
            with side.active():
                run = run_load(side, Row(load, nodes=1), TIMING, seed=1)
            assert run.void == [], load
            assert run.value > 0, load


def test_special_loads(tmp_path: Path) -> None:
    timing = Timing(seconds=0.3, warmup_s=0.1, lease_ttl_s=2)
    with Side.running(Kind("kvstore", KVSTORE), tmp_path, 1) as side:
        for load in ("put-keys", "snapshot-p99", "leases"):
            with side.active():
                run = run_special(side, Row(load, nodes=1, keys=2000), timing, seed=1)
            assert run.void == [], load
            assert run.value == 0 if load == "leases" else run.value > 0
    assert run.outcome is not None
    # Each lease is renewed three times per TTL, for 1.1 TTLs.
    assert run.outcome.count == pytest.approx(3.3 * 2000, rel=0.05)


def test_maintenance_benchmarks_on_one_member(tmp_path: Path) -> None:
    sizes = Sizes(data_mb=1, value_bytes=100, rate=50, timeout_s=60, keys=2000, updates=3)
    with Side.running(Kind("one", KVSTORE), tmp_path, 1) as side, side.active():
        before = side.revision()
        assert compaction(side, sizes)["p99 ms of puts during"] > 0
        assert side.revision() - before > 2000 * 7 // 100, "the keys were not rewritten"
        assert 0 < page(side, replace(sizes, keys=1999))["CPU ms, median"] < 1000
        assert backup(side, sizes)["MB"] > 0.2
        assert side.count() == 2000


@pytest.mark.parametrize("value_bytes", [128, 100_000])
def test_transfers_benchmark_on_one_member(tmp_path: Path, value_bytes: int) -> None:
    etcdctl = Path(require("etcdctl"))
    sizes = Sizes(data_mb=20, value_bytes=0, rate=50, timeout_s=60, keys=2000)
    sizes = transfers.shape(sizes, value_bytes)
    with Side.running(Kind("kvstore", KVSTORE), tmp_path, 1) as side, side.active():
        run = transfers.measure(side, sizes, etcdctl)
    rows = transfers.transfers_table({sizes: ([run], [run])}).splitlines()[2:]
    assert [row.split(" | ")[4] for row in rows] == ["1.00"] * 3


def test_growth_benchmark_at_two_sizes(tmp_path: Path) -> None:
    sizes = Sizes(data_mb=1, value_bytes=100, rate=50, timeout_s=60, keys=3000)
    with Side.running(Kind("one", KVSTORE), tmp_path, 1) as side, side.active():
        found = growth(side, sizes)
        assert len(found) == 8
        assert found["page, ms"] > 0
        assert 0 < found["start after a kill, s: times"] < 10
        assert side.count() == 3000


def test_unexpected_revision_count_voids_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The benchmark detects missing writes from the change in the revision."""
    row = Row("put", nodes=1, inflight=1, keys=100)
    with Side.running(Kind("one", KVSTORE), tmp_path, 1) as side, side.active():
        assert run_load(side, row, TIMING, seed=1).void == []
        # The keys exist, so each of these transactions succeeds without creating a revision.
        no_write = replace(calls.failing_conditional_put(100), writes=1)
        monkeypatch.setattr(calls, "put", lambda _: no_write)
        empty = run_load(side, row, TIMING, seed=1)
    assert any("the revision advanced by" in why for why in empty.void)


def test_loading_that_times_out_names_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("benchmarks.sides.FILL_S", 0.2)
    with (
        Side.running(Kind("one", KVSTORE), tmp_path, 1) as side,
        side.active(),
        pytest.raises(StoreError, match=r"of 10,000,000 keys: loading stops after 0\.2 s"),
    ):
        side.fill(10_000_000, 100)
