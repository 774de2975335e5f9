"""Tests the table that combines the results of the `requests` benchmark."""

from __future__ import annotations

from benchmarks.comparison.results import Result, Run
from benchmarks.requests import ranking


def compared(name: str, title: str, peer: str, rate: float) -> Result:
    return Result(name, title, "", rounds=[{"compiled": Run(rate, 1), peer: Run(100, 1)}])


def timed(name: str, size: str, time_ms: float, size_bytes: int) -> Result:
    run = Run(time_ms, 1, time_ms / 2, size_bytes)
    return Result(name, f"{size} instances", "", "ms", [{"compiled": run}])


def test_rows_are_listed_worst_first() -> None:
    failed = Result("put", "5,000 keys", "", "/s", [{"etcd": Run(100, 1)}], ["compiled: timeout"])
    results = [
        compared("get", "5,000 keys", "etcd", 200),
        compared("get", "50,000 keys", "etcd", 90),
        timed("list", "5,000", 2, 100),
        timed("page", "5,000", 2, 100),
        failed,
        timed("list", "50,000", 20, 1000),
        timed("page", "50,000", 8, 100),
        compared("health", "5,000 instances, ACL token", "consul", 50),
    ]
    assert [f"| {' | '.join(cells)} |" for cells in ranking.lines(results, "compiled")] == [
        "| Row | Compared with | Worst | 5,000 | 5,000, auth | 50,000 | Longest wait |",
        "| put | etcd, 100/s | – | – | – | – |  |",
        "| health | Consul, 100/s | 0.50x | – | 0.50x | – |  |",
        "| get | etcd, 100/s | 0.90x | 2.00x | – | 0.90x |  |",
        "| page | Smallest size | 0.25x | 2.0 ms | – | 8.0 ms | 4 ms |",
        "| list | Smallest size | 1.00x | 2.0 ms | – | 20.0 ms | 10 ms |",
    ]
