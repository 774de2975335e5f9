"""Tests for the tables and charts of the performance page and the README."""

from __future__ import annotations

import shutil
from xml.etree import ElementTree

import pytest

from benchmarks import summary
from benchmarks.comparison.results import Document, Result, Run
from tests.support.builds import ROOT

PAGE = "docs/reference/performance.md"


def result(name, title, peer, *ratios):
    rounds = [{"compiled": Run(100 * ratio, 1), peer: Run(100, 1)} for ratio in ratios]
    return Result(name, title, "", rounds=rounds)


def document(*results, suite="requests", commit="abc"):
    machine = {
        "date": "2026-01-01", "commit": commit, "cores": 2, "cpu": "some", "memory_gb": 4,
        "kernel": "6.1.0", "python": "3.11",
    }  # fmt: skip
    versions = {"consul": "1.7", "etcd": "3.7", "zookeeper": "3.9"}
    return Document(suite, machine, versions, 3, 1, list(results))


REQUESTS = document(
    result("kv-get", "5,000 keys", "consul", 1, 2, 4),
    result("kv-get", "5,000 keys, ACL token", "consul", 1.5),
    result("kv-get", "50,000 keys, ACL token", "consul", 1.2),
    result("slow", "5,000 keys", "consul", 0.5),
    result("ordinary", "5,000 keys", "consul", 1),
    result("zookeeper-set", "5,000 nodes", "zookeeper", 100),
)
TOOL = document(
    result("put-512k", "Puts of 512 KB, 8 clients", "etcd", 1.1),
    result("secure-put-1", "Puts, 1 client, TLS and authentication", "etcd", 0.8),
    suite="etcd_tool",
)


@pytest.fixture
def root(tmp_path):
    for directory in ("images", "reference"):
        (tmp_path / "docs" / directory).mkdir(parents=True)
    for page in (PAGE, "README.md"):
        shutil.copy(ROOT / page, tmp_path / page)
    return tmp_path


def test_tables_show_the_chosen_rows_and_the_worst(root):
    summary.write([REQUESTS, TOOL], root)
    page, readme = (root / PAGE).read_text(), (root / "README.md").read_text()
    assert "| Read a key | 100/s | 2.00x (1.00 to 4.00) | 1.20x |" in page
    assert "| `slow` | 100/s | 0.50x |  |" in page
    assert "`ordinary`" not in page
    assert "| Put with TLS, one client | 100/s |  | 0.80x |" in page
    assert "| Consul 1.7 | Read a key: 2.00x | `slow`: 0.50x | 1.10x |" in readme


def test_charts_show_every_row_on_the_axis(root):
    summary.write([REQUESTS, TOOL], root)
    for peer, ticks in (("consul", ["2x", None, "1x", "0.5x"]), ("zookeeper", ["16x"])):
        chart = ElementTree.parse(root / f"docs/images/performance-{peer}.svg")
        labels = {each.get("x"): each.text for each in chart.findall("{*}text[@y='38']")}
        assert [labels.get(each.get("cx")) for each in chart.findall("{*}circle")] == ticks


@pytest.mark.parametrize(
    ("documents", "error"),
    [([REQUESTS], "no results for etcd"), ([REQUESTS, TOOL, document(commit="def")], "one run")],
)
def test_an_incomplete_or_mixed_run_writes_nothing(root, documents, error):
    with pytest.raises(SystemExit, match=error):
        summary.write(documents, root)
    assert (root / PAGE).read_text() == (ROOT / PAGE).read_text()
    assert not list((root / "docs/images").iterdir())
