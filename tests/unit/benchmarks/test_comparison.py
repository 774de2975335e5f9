"""Tests for the parsers of third-party tools' output, the validation of runs, and the report."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from benchmarks import etcd_tool, report
from benchmarks.comparison.processes import InvalidRunError, Program
from benchmarks.comparison.results import Document, Result, Run
from benchmarks.comparison.tables import headline, peer_tables
from benchmarks.discovery import background
from benchmarks.discovery.catalog import Catalog
from benchmarks.discovery.contenders import Contender
from benchmarks.discovery.tools import Summary, parse_dnsperf, parse_wrk
from benchmarks.discovery.wake_up import is_complete
from tests.support.builds import ROOT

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


def discovery(*results: Result) -> Document:
    machine = {
        "date": "2026-01-01T00:00:00", "commit": "abc", "cores": 2, "cpu": "some", "memory_gb": 4,
        "kernel": "6.1.0", "python": "3.11", "fdatasync_ms": 0.2,
    }  # fmt: skip
    versions = {"consul": "1.7.3", "wrk": "4.1.0"}
    return Document("discovery", machine, versions, 3, 2, list(results))


HEALTH = Result(
    "health", "Lookups", "wrk",
    rounds=rounds(
        {"compiled": 400, "source": 200, "consul": 100, "consul-cached": 200},
        {"compiled": 600, "source": 300, "consul": 100, "consul-cached": 200},
        {"compiled": 9000, "source": 9000},
    ),
    invalid=["consul: wrk reported errors"],
)  # fmt: skip
WAKE = Result("wake", "Waking", "", "ms", rounds({"compiled": 50, "consul": 150}))


def test_peer_table_has_ratios_of_complete_pairs_only() -> None:
    (text,) = peer_tables([discovery(HEALTH, WAKE)]).values()
    assert "| Lookups | `wrk` | 100/s | 5.00x (4.00 to 6.00) | 2.50x (2.00 to 3.00) |" in text
    assert "agent cache | `wrk` | 200/s | 2.50x (2.00 to 3.00) |" in text
    assert "| Waking | Our own | 150 ms | 3.00x | – | 2.5; 2.5; – | 50; 50; – |" in text
    assert re.search(r"commit abc; 2 cores.*Consul\s1\.7\.3,\swrk\s4\.1\.0", text, re.DOTALL)
    assert "discarded: 1" in text


def test_headline_uses_the_faster_mode_and_the_latest_row() -> None:
    again = Result("wake", "Waking", "", "ms", rounds({"compiled": 100, "consul": 150}))
    text = headline([discovery(HEALTH, WAKE), discovery(again)])
    assert "| Consul 1.7.3 | Lookups | `wrk` | 2.50x | 1.25x |" in text
    assert re.findall(r"Waking \| Our own \| (\S+)", text) == ["1.50x"]


def test_report_rewrites_only_the_measured_tables_of_the_real_pages(tmp_path: Path) -> None:
    page = readme = Path(shutil.copy(ROOT / "benchmarks/README.md", tmp_path))
    rest = page.read_text().partition("<!-- consul: end -->")[2]
    discovery(HEALTH).write(file := tmp_path / "results.json")
    report.main([str(file), "--docs", str(page), "--readme", str(readme)])
    assert "| Lookups | `wrk` | 100/s |" in page.read_text()
    assert page.read_text().endswith(rest)
    assert "| Consul 1.7.3 | Lookups |" in readme.read_text()
    report.write_blocks(dict.fromkeys(("coredns", "etcd", "results"), "new"), page)
    with pytest.raises(SystemExit, match="is not a benchmark's result file"):
        report.main([str(readme)])
