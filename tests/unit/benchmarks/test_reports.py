"""Tests for the rows, targets and output of the `scenarios` benchmark."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.scenarios import report
from benchmarks.scenarios.rows import (
    LOADS,
    SPECIALS,
    Row,
    Selection,
    Target,
    default_rows,
    select,
    target_of,
)
from benchmarks.scenarios.running import Result
from benchmarks.sides import kinds, version_of


def result(row: Row, ours: float, theirs: float) -> Result:
    def run(value: float) -> dict[str, object]:
        return {
            "value": value,
            "latency_ms": {"p99": 2.0},
            "cpu_s_per_1000": {"leader": 0.1, "followers": [0.05, 0.05], "generator": 0.01},
        }

    pairs = [{"kvstore": run(ours * n), "etcd": run(theirs * n)} for n in (1, 2, 3)]
    return Result(row, pairs)


def test_standard_rows_cover_every_load_and_target() -> None:
    rows = select(Selection())
    assert {row.load for row in rows} == {*LOADS, *SPECIALS}
    assert len(rows) == len(set(rows))
    assert sum(target_of(row) is not None for row in rows) == 8
    assert len({row.name for row in rows}) == len(rows)


def test_default_rows_are_one_scenario_with_targets() -> None:
    rows = default_rows()
    assert {row.scenario for row in rows} == {(3, 100, 1000)}
    for row in rows:
        compiled, plain = target_of(row), target_of(row, "source")
        assert compiled and plain
        assert compiled.less or compiled.must > plain.must


def test_newest_etcd_is_selected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for version in ("3.9.1", "3.10.0", "3.4.23"):
        program = tmp_path / version / "etcd"
        program.parent.mkdir()
        program.write_text(
            f"#!/bin/sh\necho 'etcd Version: {version}'\necho 'Go Version: go1.99'\n"
        )
        program.chmod(0o755)
    places = [str(each) for each in tmp_path.iterdir()]
    monkeypatch.setattr("os.get_exec_path", lambda: places)
    monkeypatch.setattr("benchmarks.sides.ROOT", tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("KVSTORE_ETCD", raising=False)
    assert version_of(kinds()[1].version()) >= (3, 10, 0)
    monkeypatch.setenv("KVSTORE_ETCD", str(tmp_path / "3.4.23/etcd"))
    assert version_of(kinds()[1].version()) == (3, 4, 23)


def test_rows_are_grouped_by_scenario() -> None:
    rows = select(Selection(only=("watch-keys", "watch-fanout"), nodes=(3, 1)))
    assert [row.load for row in rows] == ["watch-fanout", "watch-keys"] * 2
    assert [row.nodes for row in rows] == [1, 1, 3, 3]


def test_unknown_load_is_rejected_and_single_node_skips_failover() -> None:
    with pytest.raises(ValueError, match="unknown load: fly"):
        select(Selection(only=("fly",)))
    assert select(Selection(only=("failover",), nodes=(1,), inflight=(1,))) == []


def test_every_self_comparison_target_is_a_standard_row() -> None:
    own = [row for row in select(Selection()) if (target := target_of(row)) and target.own]
    assert {row.load for row in own} == {"put-keys", "snapshot-p99", "snapshot-own-p99", "leases"}
    chosen = select(Selection(only=("put-keys", "leases"), keys=(5000,)))
    assert [(row.load, row.keys) for row in chosen] == [("put-keys", 5000), ("leases", 5000)]


def test_verdicts() -> None:
    assert [Target(1.0, 1.2).verdict(x) for x in (0.9, 1.1, 1.3)] == ["missed", "must", "goal"]
    less = Target(1.1, 0.8, less=True)
    assert [less.verdict(x) for x in (1.2, 1.0, 0.7)] == ["missed", "must", "goal"]


def test_line_shows_values_ratio_and_verdict() -> None:
    text = report.line(result(Row("watch-fanout"), 1100, 1000))
    assert "watch-fanout, 3 nodes" in text
    assert "2,200 /s" in text
    assert "1.10 (1.10 to 1.10)" in text
    assert "0.2 / 0.2" in text
    assert text.endswith("missed (≥ 1.2, 2.0)")
    assert report.line(result(Row("watch-fanout"), 1100, 1000), "source").endswith(
        "must (≥ 1.0, 1.2)"
    )


def test_self_comparison_is_evaluated_without_etcd() -> None:
    """The ratio to etcd is 2, which is reported but does not affect the verdict."""
    row = Row("put-keys", keys=1_000_000)
    pairs = [{"kvstore": {"value": 0.7}, "etcd": {"value": 0.35}}] * 3
    text = report.line(Result(row, list(pairs)))
    assert "2.00 (2.00 to 2.00)" in text
    assert text.endswith("missed (≥ 0.8, 0.95) for kvstore alone")
    assert target_of(Row("put-keys", keys=100_000)) is None


def test_kvstore_only_row_has_no_ratio() -> None:
    row = Row("snapshot-own-p99", 1, value_bytes=1024, keys=1_000_000)
    one = Result(row, [{"kvstore": {"value": value}} for value in (1.0, 1.4, 9.0)])
    assert report.ratio_of(one) is None
    text = report.line(one)
    assert "1.4 ×" in text
    assert text.endswith("goal (≤ 3.0, 1.5) for kvstore alone")


@pytest.mark.parametrize(("lost", "verdict"), [(0, "goal"), (1, "missed")])
def test_one_lost_lease_misses_the_target(lost: int, verdict: str) -> None:
    one = Result(Row("leases", keys=100_000), [{"kvstore": {"value": lost}, "etcd": {"value": 0}}])
    assert report.ratio_of(one) is None
    text = report.line(one)
    assert "leases, 3 nodes, 100,000 leases" in text
    assert text.endswith(f"{verdict} (≤ 0, 0) for kvstore alone")


def test_invalid_row_shows_the_reason() -> None:
    text = report.line(Result(Row("watch-fanout"), [], ["etcd: 3 × grpc-status 14"]))
    assert "void: etcd: 3 × grpc-status 14" in text
