"""The first member of a grown cluster restarts with an empty disk and its original flags."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.command import kvstore
from tests.support.servers import Cluster, make_cluster

pytestmark = pytest.mark.process


@pytest.mark.no_pauses("a bootstrapping member waits only about 1 s for its former peers")
def test_member_exits_and_prints_the_replace_command(tmp_path: Path) -> None:
    first, second = make_cluster(tmp_path, size=2).servers
    first.cluster, second.state = f"{first.name}={first.peer_url}", "existing"
    with Cluster([first]) as cluster:
        endpoints = f"--endpoints={first.endpoint}"
        kvstore(endpoints, "member", "add", second.name, f"--peer-urls={second.peer_url}")
        cluster.servers.append(second)
        second.start()
        first.kill()
        shutil.rmtree(first.data_dir)
        for _ in range(2):
            first.log_path.unlink()
            first.start(wait=False)
            assert first.wait() != 0
            assert "has run in this cluster before" in first.log()
            assert " member replace " in first.log()
            if second.running:
                second.kill()
