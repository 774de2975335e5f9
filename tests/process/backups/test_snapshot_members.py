"""`snapshot save` with several endpoints."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, UnavailableError
from tests.support.cli_output import run
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]


def revision_of(backup: Path) -> int:
    return int(json.loads(run("snapshot", "status", str(backup), "-w", "json").stdout)["revision"])


def test_hung_and_isolated_members_are_skipped(tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    with make_cluster(tmp_path, size=3) as cluster, Client(cluster.endpoints) as client:
        leader = client.status().leader
        behind, second, third = sorted(
            cluster.servers,
            key=lambda each: client.status(endpoint=each.endpoint).header.member_id == leader,
        )
        endpoints = f"--endpoints={behind.endpoint},{second.endpoint},{third.endpoint}"
        behind.signal(signal.SIGSTOP)
        with Client(second.endpoint) as writer:
            until(lambda: writer.health().healthy, "the other members have a leader")
            revision = writer.put("k", "v").header.revision
        for target in (str(backup), f"{tmp_path}/destination/"):
            result = run(endpoints, "snapshot", "save", target)
            assert result.code == 0, result
            assert result.stdout.decode().startswith(f"Snapshot saved at {target}")
            assert f"skipping {behind.endpoint}" in result.stderr
            assert f", which has reached revision {revision}" in result.stderr
        assert revision_of(backup) == revision

        backup.unlink()
        behind.kill()
        third.kill()
        result = run(endpoints, "--command-timeout=1s", "snapshot", "save", str(backup))
        assert result.code == 1
        assert "--allow-stale" in result.stderr
        assert not backup.exists()

        second.kill()
        assert run(endpoints, "snapshot", "save", str(backup)).code == 2


@pytest.mark.patches
def test_failed_download_continues_and_other_clusters_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.cli.snapshot_members.STRAGGLER_WAIT_S", 30)
    backup = tmp_path / "backup.db"
    with make_cluster(tmp_path / "one") as one, make_cluster(tmp_path / "two") as two:
        result = run(
            f"--endpoints={one.endpoints},{two.endpoints}", "snapshot", "save", str(backup)
        )
        assert result.code == 128
        assert "different clusters" in result.stderr

        with Client(one.endpoints) as writer:
            revision = writer.put("k", "v").header.revision
        snapshot = Client.snapshot

        def fail_first(client: Client, target: Path, *, endpoint: str, **options: Any) -> Any:
            if endpoint == one.endpoints:
                raise UnavailableError("the member has crashed")
            return snapshot(client, target, endpoint=endpoint, **options)

        monkeypatch.setattr(Client, "snapshot", fail_first)
        endpoints = f"--endpoints={one.endpoints},http://{one.endpoints}"
        result = run(endpoints, "snapshot", "save", str(backup))
        assert result.code == 0, result
        assert f"at http://{one.endpoints}, which" in result.stderr
    assert revision_of(backup) == revision
