"""Every etcd metric is either exported or documented as unsupported."""

from __future__ import annotations

import re
import urllib.request
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.builds import ROOT
from tests.support.servers import make_cluster

pytestmark = pytest.mark.process


def test_etcd_metrics_are_exported_or_documented(tmp_path: Path) -> None:
    known = (ROOT / "tests/data/etcd_metrics.txt").read_text().splitlines()[1:]
    manual = (ROOT / "docs/reference/metrics.md").read_text()
    explained = set(re.findall(r"^    ([a-z_]+)$", manual, re.MULTILINE))
    with make_cluster(tmp_path, extra=("--metrics=extensive",)) as cluster:
        with Client(cluster.endpoints) as client:
            client.put("a", "1")
            client.put("b", "1")
            client.delete("a")
        with urllib.request.urlopen(f"{cluster.servers[0].http}/metrics") as answer:
            assert answer.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
            text = answer.read().decode()
    lines = text.splitlines()
    for line in (
        "etcd_mvcc_put_total 2",
        "etcd_mvcc_delete_total 1",
        "etcd_debugging_mvcc_keys_total 1",
    ):
        assert line in lines
    exported = {line.split()[2] for line in lines if line.startswith("# TYPE")}
    assert set(known) - exported == explained
