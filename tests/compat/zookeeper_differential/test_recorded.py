"""A member reproduces the transcripts that were recorded from a real ZooKeeper.

After changing a script, run `python -m tests.compat.zookeeper_differential.recording`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.zookeeper_differential.recording import SCRIPTS, recorded
from tests.compat.zookeeper_differential.runner import first_difference, kvstore, record
from tests.compat.zookeeper_differential.scenarios import SECURED_SCENARIOS
from tests.support.zookeeper.security import Security

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.process]


@pytest.mark.parametrize("secured", [False, True])
def test_transcripts_match_the_recording(secured: bool, tmp_path: Path) -> None:
    expected = recorded()
    assert list(expected) == [*SCRIPTS, *SECURED_SCENARIOS]
    security = Security(tmp_path) if secured else None
    with kvstore(tmp_path, 1, security) as ports:
        for name, script in (SECURED_SCENARIOS if secured else SCRIPTS).items():
            difference = first_difference(expected[name], record(script, ports, security).lines)
            assert difference is None, f"{name} differs:\n{difference}"
