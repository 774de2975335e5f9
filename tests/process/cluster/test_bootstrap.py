"""Cluster bootstrap, and members that start with an empty disk or --force-new-cluster."""

from __future__ import annotations

import shutil
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2
from tests.support import commits
from tests.support.rpc import Rpc
from tests.support.servers import STABLE_LEADER, Cluster, Server, make_cluster
from tests.support.time_limits import until, within_s
from tests.support.traffic import leader_of

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(180)]


def http_get(server: Server, page: str) -> tuple[int, str]:
    """Returns the status and body of an HTTP endpoint, or status 0 if it is unreachable."""
    try:
        with urllib.request.urlopen(f"{server.http}/{page}", timeout=5) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError:
        return 0, ""


def members(server: Server) -> list[Any]:
    """Returns this member's local view of the membership."""
    with Rpc(server.endpoint) as rpc:
        request = rpc_pb2.MemberListRequest(linearizable=False)
        return list(rpc.call("Cluster", "MemberList", request).members)


def all_have_run(cluster: Cluster) -> bool:
    """Returns whether every member knows that every other member has started."""
    return all(member.clientURLs for server in cluster.servers for member in members(server))


def test_waiting_initial_member_is_live_and_names_the_missing_peers(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    first, second, third = cluster.servers
    try:
        first.start(wait=False)
        until(lambda: http_get(first, "livez") == (200, "ok\n"))
        reason = f"waiting for n2 ({second.peer_url}) and n3 ({third.peer_url})"
        until(lambda: reason in http_get(first, "readyz")[1], reason)
        assert http_get(first, "readyz")[0] == 503
        assert '"health":"false"' in http_get(first, "health")[1]
        until(lambda: "(1 so far)" in first.log())
        began = time.monotonic()
        assert first.stop() == 0
        assert time.monotonic() - began < within_s(3)
        assert "Traceback" not in first.log()
        first.start(wait=False)
        second.start()
        first.wait_ready()
        with Rpc(second.endpoint) as rpc:
            rpc.put("k", "v")
        third.start()
        with Rpc(third.endpoint) as rpc:
            assert rpc.get("k") == b"v"
        until(lambda: all_have_run(cluster))
        assert http_get(third, "readyz") == (200, "ok\n")
    finally:
        cluster.close()


def test_disk_loss_plus_power_loss_loses_no_write(tmp_path: Path) -> None:
    """One member loses its disk, another one lags, and the up-to-date member returns last."""
    with make_cluster(tmp_path, size=3, extra=STABLE_LEADER) as cluster:
        until(lambda: all_have_run(cluster))
        leader = leader_of(cluster)
        ids = {member.name: member.ID for member in members(leader)}
        lost, lagging = (server for server in cluster.servers if server is not leader)
        lagging.kill()
        with Rpc(leader.endpoint) as rpc:
            rpc.put("k", "acknowledged")
        leader.kill()
        lost.kill()
        shutil.rmtree(lost.data_dir)
        lost.start(wait=False)
        until(lambda: "waiting for" in lost.log())
        lagging.start(wait=False)
        assert lost.wait() == 1
        assert "has run in this cluster before, but its data directory" in lost.log()
        assert f"member replace {ids[lost.name]:x} --name={lost.name}" in lost.log()
        leader.start(wait=False)
        lagging.wait_ready()
        with Rpc(lagging.endpoint) as rpc:
            assert rpc.get("k") == b"acknowledged"


def test_leftover_force_new_cluster_flag_does_not_split_the_cluster(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3, extra=STABLE_LEADER) as cluster:
        first, second, _ = cluster.servers
        with Rpc(second.endpoint) as rpc:
            rpc.put("k", "v")
        first.stop()
        first.extra += ("--force-new-cluster",)
        first.start()
        assert "--force-new-cluster is ignored" in first.log()
        with Rpc(first.endpoint) as one, Rpc(second.endpoint) as two:
            one.put("k", "by one")
            assert two.get("k") == b"by one"
        assert len(members(first)) == 3


@pytest.mark.parametrize("old", [(0,), pytest.param((1, 2), marks=pytest.mark.nightly)])
def test_bootstrap_with_members_of_the_previous_version(
    tmp_path: Path, old: tuple[int, ...]
) -> None:
    # A single old member compiles the bytecode itself.
    sources = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old", to_run=len(old) > 1)
    cluster = make_cluster(tmp_path, size=3)
    for number in old:
        cluster.servers[number].variables = {"PYTHONPATH": str(sources)}
    with cluster:
        until(lambda: all_have_run(cluster))
        new = next(server for server in cluster.servers if not server.variables)
        with Rpc(new.endpoint) as rpc:
            rpc.put("k", "v")
        new.kill()
        shutil.rmtree(new.data_dir)
        new.start(wait=False)
        assert new.wait() == 1
        assert "has run in this cluster before" in new.log()
        assert "Traceback" not in "".join(server.log() for server in cluster.servers)
