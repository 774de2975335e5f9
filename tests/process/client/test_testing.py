"""`kvstore.testing`, used as an application's test suite would use it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.testing import ClusterStartError, TemporaryCluster
from tests.support.builds import environment
from tests.support.time_limits import until

pytestmark = pytest.mark.process

KILLED_SUITE = """
import os, sys

def test_plugin_is_light():
    assert not {"grpc", "kvstore.client", "kvstore.server"} & set(sys.modules)

def test_killed(kvstore_cluster, kvstore_client):
    kvstore_client.put("key", "value")
    assert os.environ["KVSTORE_ENDPOINTS"] == kvstore_cluster.endpoints
    with open("endpoint", "w") as file:
        file.write(kvstore_cluster.endpoints)
    os.kill(os.getpid(), 9)
"""


def is_listening(endpoint: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(endpoint.rpartition(":")[2]))) == 0


def test_a_killed_test_run_leaves_nothing_behind(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["kvstore.testing.fixtures"]')
    (tmp_path / "test_suite.py").write_text(KILLED_SUITE)
    variables = environment(TMPDIR=str(tmp_path), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    paths = [variables.get("PYTHONPATH"), str(Path(__file__).parents[3])]
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    run = subprocess.run([sys.executable, "-m", "pytest", "-x"], cwd=tmp_path, env=variables)
    assert run.returncode == -9
    until(lambda: not list(tmp_path.glob("kvstore-test-*")), "the data is removed")
    assert not is_listening((tmp_path / "endpoint").read_text())


@pytest.mark.slow
def test_three_members_fail_over_and_restart(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with TemporaryCluster(3) as cluster:
        client = cluster.client(timeout=60)
        client.put("key", "value")
        members = cluster.members
        for member in members:
            member.kill()
            assert client.get("key").value == b"value"
            member.start()
            member.wait_ready()
    assert not any(is_listening(each.endpoint) for each in members)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_failed_start_shows_the_log(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(ClusterStartError, match=r"(?s)member1 has exited.*no-such-flag"):
        TemporaryCluster(flags=["--no-such-flag"]).start()
    assert not list(tmp_path.iterdir())
