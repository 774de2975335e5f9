"""Runs the examples in the Python client's guides and checks their output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.builds import ROOT
from tests.support.documentation.examples import run_examples

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)


@pytest.mark.parametrize(
    ("page", "at_least"),
    [("reference/python-client.md", 9), ("how-to/python-service-discovery.md", 4)],
)
def test_examples(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], page: str, at_least: int
) -> None:
    guide = ROOT / "docs" / page
    names = run_examples(guide, cluster.endpoints[0], tmp_path, capsys, at_least=at_least)
    names["client"].close()
