"""Tests for the parsers of third-party tools' output, the validation of runs, and the tables."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import etcd_tool
from benchmarks.comparison.processes import InvalidRunError, Program
from benchmarks.comparison.results import Result, Run
from benchmarks.comparison.tables import ratio_cell, write_blocks
from benchmarks.discovery import background
from benchmarks.discovery.catalog import Catalog
from benchmarks.discovery.contenders import Contender
from benchmarks.discovery.tools import Summary, parse_dnsperf, parse_wrk
from benchmarks.discovery.wake_up import is_complete

WRK = """\
Running 1s test @ http://127.0.0.1:10044
  1 threads and 32 connections
  Thread Stats   Avg      Stdev     Max   +/- Stdev
    Latency     6.10ms    4.99ms  40.22ms   79.99%
    Req/Sec     5.15k   512.07     5.90k    70.00%
  Latency Distribution
     50%    4.87ms
     75%    8.12ms
     90%   12.40ms
     99%   24.50ms
  5120 requests in 1.00s, 40.00MB read
Requests/sec:   5113.25
Transfer/sec:     39.95MB
"""
DNSPERF = """\
Statistics:

  Queries sent:         10400
  Queries completed:    10400 (100.00%)
  Queries lost:         0 (0.00%)

  Response codes:       NOERROR 10400 (100.00%)
  Average packet size:  request 54, response 434
  Run time (s):         1.002817
  Queries per second:   10370.785497
"""
BENCHMARK = """\
Summary:
  Total:\t0.25 secs.
  Requests/sec:\t800.5

Response time histogram:
  0.0007 [1]\t|
  0.0015 [190]\t|∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎∎
  0.0023 [9]\t|∎

Latency distribution:
  95% in 0.0014 secs.
  99% in 0.002 secs.
  99.9% in 0.0023 secs.
"""


def test_wrk_output() -> None:
    assert parse_wrk(WRK) == Summary(5120, 5113.25, 8192, 24.5)
    assert parse_wrk(WRK.replace("24.50ms", "750.00us")).p99_ms == 0.75
    assert parse_wrk(WRK.replace("24.50ms", "1.50s ")).p99_ms == 1500


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        (WRK + "  Non-2xx or 3xx responses: 3\n", "responses: 3"),
        (WRK + "  Socket errors: connect 0, read 2, write 0, timeout 0\n", "read 2"),
        (WRK.replace("5120 requests", "0 requests"), "no request"),
        ("unable to connect", "unable to connect"),
    ],
    ids=range(4),
)
def test_wrk_errors_invalidate_the_run(output: str, reason: str) -> None:
    with pytest.raises(InvalidRunError, match=reason):
        parse_wrk(output)


def test_dnsperf_output() -> None:
    assert parse_dnsperf(DNSPERF) == Summary(10400, 10370.785497, 434)
    with pytest.raises(InvalidRunError, match="lost queries: 7"):
        parse_dnsperf(DNSPERF.replace("0 (0.00%)", "7 (0.07%)"))
    with pytest.raises(InvalidRunError, match="SERVFAIL 1"):
        parse_dnsperf(DNSPERF.replace("R 10400 (100.00%)", "R 10399 (99.99%), SERVFAIL 1 (0.01%)"))


def test_etcd_benchmark_output() -> None:
    assert etcd_tool.parse_report(BENCHMARK, 200) == (800.5, 2.0)
    with pytest.raises(InvalidRunError, match="200 of 201"):
        etcd_tool.parse_report(BENCHMARK, 201)
    errors = "\nError distribution:\n  [79]\tetcdserver: invalid auth token\n"
    for output in (BENCHMARK + errors, errors):
        with pytest.raises(InvalidRunError, match=r"\[79\] etcdserver: invalid auth token"):
            etcd_tool.parse_report(output, 200)
    assert etcd_tool.module_version(b"\0\nmod\tgo.etcd.io/etcd/v3\tv3.7.1\th1:x\n") == "3.7.1"


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nX: y\r\n\r\ntrue",
        b"HTTP/1.1 200 OK\r\nX-Consul-Index: 0\r\n\r\n2\r\n[]\r\n0\r\n\r\n",
    ],
)
def test_response_is_complete_only_with_its_last_byte(response: bytes) -> None:
    sizes = range(len(response) + 1)
    assert [size for size in sizes if is_complete(response[:size])] == [len(response)]


def test_outdated_answer_is_accepted_only_from_an_expiring_cache() -> None:
    catalog = Catalog(200)
    current = sorted(catalog.addresses(7))
    outdated = [*current[1:], "10.0.7.99"]
    fresh, cached = (Contender("", catalog, [], int, 0, fresh=each) for each in (True, False))
    background.check_lookup(fresh, lambda _: current, 7)
    background.check_lookup(cached, lambda _: outdated, 7)
    with pytest.raises(InvalidRunError, match="service-7 has the addresses"):
        background.check_lookup(fresh, lambda _: outdated, 7)
    with pytest.raises(InvalidRunError, match="service-7 has the addresses"):
        background.check_lookup(cached, lambda _: current[1:], 7)


def test_variable_that_names_no_program_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    program = Program("no-such-tool", "KVSTORE_NO_SUCH_TOOL", "install it")
    assert program.find() is None
    monkeypatch.setenv(program.variable, "/missing")
    with pytest.raises(ValueError, match="KVSTORE_NO_SUCH_TOOL=/missing is not an executable"):
        program.find()


def rounds(*values: dict[str, float]) -> list[dict[str, Run]]:
    return [{name: Run(value, 50, 2.5) for name, value in each.items()} for each in values]


def test_ratio_counts_complete_pairs_only() -> None:
    pairs = rounds(
        {"compiled": 400, "consul": 100}, {"compiled": 600, "consul": 100}, {"compiled": 9000}
    )
    result = Result("health", "Lookups", "wrk", rounds=pairs)
    assert ratio_cell(result, "compiled", "consul") == "5.00x (4.00 to 6.00)"
    assert ratio_cell(result, "source", "consul") == "–"


def test_shorter_time_is_a_higher_ratio() -> None:
    result = Result("wake", "Waking", "", "ms", rounds({"compiled": 50, "consul": 150}))
    assert ratio_cell(result, "compiled", "consul") == "3.00x"


def test_page_with_a_missing_marker_is_not_modified(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(text := "<!-- one: begin --><!-- one: end --><!-- two: begin -->mine")
    with pytest.raises(SystemExit, match="two: end --> are missing"):
        write_blocks({"one": "new", "two": "new"}, page)
    assert page.read_text() == text
