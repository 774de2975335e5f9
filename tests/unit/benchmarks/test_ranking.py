"""Tests the table that combines the results of `benchmarks.requests`."""

from __future__ import annotations

from pathlib import Path

from benchmarks import report
from benchmarks.comparison.results import Document, Result, Run

MACHINE = dict.fromkeys(("kernel", "date", "commit", "cores", "cpu", "memory_gb", "python"), "1")


def compared(name: str, title: str, peer: str, rate: float) -> Result:
    return Result(name, title, "", rounds=[{"compiled": Run(rate, 1), peer: Run(100, 1)}])


def timed(name: str, size: str, time_ms: float, size_bytes: int) -> Result:
    run = Run(time_ms, 1, time_ms / 2, size_bytes)
    return Result(name, f"{size} instances", "", "ms", [{"compiled": run}])


def test_invocations_are_combined_worst_first(tmp_path: Path) -> None:
    failed = Result("put", "5,000 keys", "", "/s", [{"etcd": Run(100, 1)}], ["compiled: timeout"])
    invocations = [
        [compared("get", "5,000 keys", "etcd", 10), compared("get", "50,000 keys", "etcd", 90)],
        [timed("list", "5,000", 2, 100), timed("page", "5,000", 2, 100), failed],
        [timed("list", "50,000", 20, 1000), timed("page", "50,000", 8, 100)],
        [compared("health", "5,000 instances, ACL token", "consul", 50)],
        [compared("get", "5,000 keys", "etcd", 200)],
    ]
    paths = [tmp_path / f"{number}.json" for number in range(len(invocations))]
    for path, results in zip(paths, invocations, strict=True):
        Document("requests", MACHINE, {}, 1, 1, results).write(path)
    page = tmp_path / "page.md"
    page.write_text("<!-- requests: begin --><!-- requests: end -->")
    report.main([*map(str, paths), f"--docs={page}"])
    assert [line for line in page.read_text().splitlines() if line.startswith("| ")] == [
        "| Row | Compared with | Worst | 5,000 | 5,000, auth | 50,000 | Longest wait |",
        "| put | etcd, 100/s | – | – | – | – |  |",
        "| health | Consul, 100/s | 0.50x | – | 0.50x | – |  |",
        "| get | etcd, 100/s | 0.90x | 2.00x | – | 0.90x |  |",
        "| page | Smallest size | 0.25x | 2.0 ms | – | 8.0 ms | 4 ms |",
        "| list | Smallest size | 1.00x | 2.0 ms | – | 20.0 ms | 10 ms |",
    ]
