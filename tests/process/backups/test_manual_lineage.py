"""The lineage of manual backups, which tells a cluster from one recreated with the same ID."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.call import Effect, Unary, as_is
from kvstore.extensions.backups.destination import open_destination
from kvstore.extensions.backups.lineage import LINEAGE_KEY
from kvstore.pb.rpc_pb2 import NOSPACE, AlarmRequest
from tests.process.backups.test_point_in_time import snapshot
from tests.support.servers import Cluster, make_cluster

pytestmark = pytest.mark.integration


def write_and_save(cluster: Cluster, destination: str, puts: int, *, compact: bool) -> None:
    with Client(cluster.endpoints, timeout=60) as client:
        revisions = [client.put("key", str(number)).header.revision for number in range(puts)]
        if compact:
            client.compact(revisions[-1])
    saved = snapshot(cluster, "save", destination)
    assert (saved.exit_code, "Warning" in saved.output) == (0, False), saved.output


@pytest.mark.parametrize("is_recreated", [False, True])
def test_an_older_manual_backup_is_used_only_for_its_own_cluster(
    tmp_path: Path, is_recreated: bool
) -> None:
    destination, restored = f"{tmp_path}/backups/", tmp_path / "restored"
    with make_cluster(tmp_path) as cluster:
        (server,) = cluster.servers
        write_and_save(cluster, destination, 4, compact=False)
        if is_recreated:
            server.stop()
            shutil.rmtree(server.data_dir)
            server.start()
        write_and_save(cluster, destination, 8, compact=True)
        result = snapshot(
            cluster, "restore", destination, "--to-revision=3", "--data-dir", restored
        )
    assert restored.exists() != is_recreated, result.output
    assert result.output.count("--lineage=") == (2 if is_recreated else 0)


@pytest.mark.parametrize("is_full", [False, True])
def test_the_first_backup_is_the_last_state_of_an_idle_cluster(
    tmp_path: Path, is_full: bool
) -> None:
    destination = f"{tmp_path}/backups/"
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints, timeout=60) as client:
        member_id = client.put("key", "value").header.member_id
        if is_full:
            alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=NOSPACE)
            client.call(Unary.of(alarm, Effect.REPEATABLE, as_is))
        saved = snapshot(cluster, "save", destination)
        assert saved.exit_code == 0, saved.output
        (manifest,) = open_destination(destination).backups(pytest.fail)
        assert manifest.revision == client.status().header.revision
        assert bool(manifest.lineage) == bool(client.get(LINEAGE_KEY)) == (not is_full)
