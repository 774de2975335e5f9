"""A process that uses the client exits, regardless of what it leaves open."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.process.client.exit_child import SCENARIOS
from tests.support.builds import ROOT
from tests.support.time_limits import QUIET

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)

AT_NIGHT = bool(os.environ.get(QUIET))
TIMES = 5 if AT_NIGHT else 1
REPETITIONS = {"closes_the_watch": 40, "leaves_streams_of_heartbeats": 10} if AT_NIGHT else {}
"""Repetitions for scenarios that would hang only occasionally."""
CODES = {"calls_exit": 3, "raises": 1, "raises_out_of_a_loop": 1, "writes_in_a_finalizer": 4}


def held(cluster: Cluster) -> set[object]:
    """Returns the current leases and instances, which only their owner removes early."""
    with cluster.client() as client:
        instances = client.registry.get_instances("exit").instances
        return {*client.leases().ids, *(str(each.name) for each in instances)}


@dataclass
class ScenarioRunner:
    """The `exit_child` process and the log of all its runs."""

    process: subprocess.Popen[str]
    log: Path

    def run(self, way: str, times: int) -> list[int]:
        """Runs a scenario and returns the exit codes."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{way} {times}\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline() or "[]")  # type: ignore[no-any-return]


@pytest.fixture(scope="module")
def program(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScenarioRunner]:
    log = tmp_path_factory.mktemp("runs") / "log"
    with (
        log.open("wb") as log_file,
        subprocess.Popen(
            [sys.executable, "-m", "tests.process.client.exit_child", cluster.endpoints[0]],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log_file,
            text=True,
        ) as process,
    ):
        yield ScenarioRunner(process, log)


@pytest.mark.parametrize("way", SCENARIOS)
def test_process_exits(cluster: Cluster, program: ScenarioRunner, way: str) -> None:
    leaves = way.startswith("leaves_")
    before = held(cluster) if leaves else set()
    times = REPETITIONS.get(way, TIMES)
    codes = program.run(way, times)
    assert codes == [CODES.get(way, 0)] * times, program.log.read_text()[-8000:]
    if leaves:
        assert held(cluster) <= before
