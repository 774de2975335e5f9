"""Tests which processes inherit the credentials in the agent's environment."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.builds import environment
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

CHECK = "--check=cmd:sh -c 'env > partial; mv partial check'"
APPLICATION = "until [ -e check ]; do sleep 0.05; done; cat check; env"
AGENT = ("agent", "run", "--service=web", "--port=80", "--drain=0s", CHECK)
HOOK = ("service", "on-change", "web", "--once")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("credentials")) as found:
        yield found


@pytest.mark.parametrize(
    ("words", "script", "copies"),
    [
        (AGENT, APPLICATION, 0),
        ((*AGENT, "--drop-credentials"), APPLICATION, 0),
        ((*AGENT, "--keep-credentials"), APPLICATION, 2),
        (HOOK, "env", 0),
        ((*HOOK, "--keep-credentials"), "env", 1),
    ],
)
def test_credentials_are_passed_on_only_on_request(
    cluster: Cluster, tmp_path: Path, words: tuple[str, ...], script: str, copies: int
) -> None:
    output = subprocess.check_output(
        [sys.executable, "-m", "kvstore.cli.main", *words, "--", "sh", "-c", script],
        cwd=tmp_path,
        env=environment(KVSTORE_ENDPOINTS=cluster.endpoints, KVSTORE_TOKEN="hunter2"),
        text=True,
        timeout=within_s(30),
    )
    assert output.count("hunter2") == copies
    assert f"KVSTORE_ENDPOINTS={cluster.endpoints}" in output
