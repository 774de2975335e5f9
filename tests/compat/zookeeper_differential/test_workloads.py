"""Scenarios and random rounds give the same transcripts on a real ZooKeeper and on kvstore."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.zookeeper_differential.runner import compare, kvstore, zookeeper
from tests.support.zookeeper.security import Security

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.process]

OPERATIONS = 10_000


@pytest.mark.timeout(900)
@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("sasl", ["off", "optional", "required"])
def test_transcripts_match_zookeeper(members: int, sasl: str, tmp_path: Path) -> None:
    security = None if sasl == "off" else Security(tmp_path, require_sasl=sasl == "required")
    with (
        zookeeper(tmp_path, 1, security) as reference,
        kvstore(tmp_path, members, security) as subject,
    ):
        report = compare(reference, subject, OPERATIONS, seed=1, security=security)
    assert not report.differences, "\n\n".join(report.differences.values())
    assert report.operations >= OPERATIONS
