"""A cluster recovered with --force-new-cluster rejects old members that run an earlier version."""

from __future__ import annotations

import shutil
import signal
import time
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support import commits
from tests.support.ports import free_ports
from tests.support.servers import Cluster, Server, make_cluster
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.process, pytest.mark.slow]

_FLAGS = ("--strict-reconfig-check=false",)


def _add(cluster: Cluster, name: str, members: list[Server]) -> tuple[int, Server]:
    """Adds a voter that runs the same version as the last of `members`."""
    like = members[-1]
    server = Server(like.argv, name, like.directory, *free_ports(3), "", "existing", _FLAGS)
    server.variables = like.variables
    server.cluster = ",".join(f"{each.name}={each.peer_url}" for each in (*members, server))
    with Client(like.endpoint, timeout=30) as client:
        client.member_add([server.peer_url])
        cluster.servers.append(server)
        server.start()
        listed = client.member_list().members
    return next(each.id for each in listed if server.peer_url in each.peer_urls), server


def test_an_unknown_leader_of_the_old_history_is_rejected(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3, extra=_FLAGS)
    survivor, *others = cluster.servers
    old = {"PYTHONPATH": str(commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"))}
    for server in others:
        server.variables = old
    with cluster:
        assert survivor.stop() == 0
        fourth_id, fourth = _add(cluster, "n4", [survivor, *others])
        with Client([each.endpoint for each in others], timeout=30) as client:
            client.move_leader(fourth_id)
            client.put("old", "x")

        # The survivor catches up from a leader that it does not know, until it is forced.
        stale = tmp_path / "stale"
        shutil.copytree(survivor.data_dir, stale)
        survivor.start()
        assert survivor.stop() == 0
        shutil.rmtree(survivor.data_dir)
        stale.rename(survivor.data_dir)

        for server in (*others, fourth):
            server.signal(signal.SIGSTOP)
        survivor.extra += ("--force-new-cluster",)
        survivor.start()
        _add(cluster, "n5", [survivor])
        with Client(survivor.endpoint, timeout=30) as client:
            client.put("new", "x")
            for server in (*others, fourth):
                server.signal(signal.SIGCONT)
            for _ in range(2):
                seen = len(survivor.log())
                assert survivor.stop() == 0
                survivor.start()
                deadline = time.monotonic() + within_s(10)
                while f"{fourth_id:x} is unknown" not in survivor.log()[seen:]:
                    assert time.monotonic() < deadline, "the old member did not dial"
                    time.sleep(0.1)
                time.sleep(3)  # It dials again after the check.
                client.put("newer", "x")
                assert (client.get("new") is not None, client.get("old")) == (True, None)
        assert f"accepted a connection from member {fourth_id:x}" not in survivor.log()[seen:]
