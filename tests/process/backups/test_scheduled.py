"""Scheduled backups of real servers to directories, with failing members and destinations."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import time
import urllib.request
from itertools import pairwise
from pathlib import Path

import pytest

from kvstore.base.timestamps import format_time
from kvstore.client import Client
from kvstore.extensions.backups.destination import open_destination
from kvstore.extensions.backups.manifest import Manifest, new_name
from tests.support.command import kvstore
from tests.support.joining import add_learner
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

SAVED = "scheduled backup saved"


def flags(destination: object, *more: str, interval_s: int = 1) -> tuple[str, ...]:
    return (f"--backup-destination={destination}", f"--backup-interval={interval_s}s", *more)


def backups(directory: Path) -> list[Manifest]:
    return open_destination(str(directory)).backups() if directory.exists() else []


def metric(server: Server, name: str) -> float:
    with urllib.request.urlopen(f"{server.http}/metrics", timeout=within_s(5)) as response:
        found = re.search(rf"^{name} (\S+)$", response.read().decode(), re.MULTILINE)
    assert found, name
    return float(found[1])


def api_status(server: Server) -> dict:
    url = f"http://{server.endpoint}/api/v1/cluster"
    with urllib.request.urlopen(url, timeout=within_s(5)) as response:
        return json.load(response)["backup"]


def wait_for_more(servers: list[Server], count: int) -> None:
    def saved() -> int:
        return sum(each.log().count(SAVED) for each in servers)

    wanted = saved() + count
    until(lambda: saved() >= wanted, f"{count} more backups", 60)


def test_backup_is_reported_and_not_repeated_after_a_restart(tmp_path):
    target = tmp_path / "backups"
    with make_cluster(tmp_path, extra=flags(target, interval_s=3600)) as cluster:
        (server,) = cluster.servers
        until(lambda: SAVED in server.log(), "the first backup")
        (first,) = backups(target)
        assert server.stop() == 0
        server.start()
        until(lambda: api_status(server)["name"] == first.name, "the backup is found")
        assert metric(server, "kvstore_backup_age_seconds") == pytest.approx(
            time.time() - first.time, abs=within_s(1)
        )
        assert metric(server, "kvstore_backup_interval_seconds") == 3600
        assert metric(server, "kvstore_backup_failures_total") == 0
        assert backups(target) == [first]


@pytest.mark.slow
def test_one_backup_per_interval_while_members_fail(tmp_path):
    target = tmp_path / "backups"
    with make_cluster(tmp_path, size=3, extra=flags(target, interval_s=3)) as cluster:
        servers = cluster.servers
        wait_for_more(servers, 4)
        times = [each.time for each in backups(target)][1:]
        assert all(later - earlier > 1.5 for earlier, later in pairwise(times)), times
        for server in servers:
            server.kill()
            wait_for_more(servers, 2)
            server.start()
        servers[0].signal(signal.SIGSTOP)
        wait_for_more(servers, 2)
        servers[0].signal(signal.SIGCONT)
        until(lambda: metric(servers[0], "kvstore_backup_age_seconds") < 3, "the age is learned")


@pytest.mark.slow
def test_recreated_cluster_keeps_the_old_backups_and_foreign_files(tmp_path):
    target = tmp_path / "backups"
    target.mkdir()
    (target / "notes.json").write_text("{}")
    with make_cluster(tmp_path, extra=flags(target, "--backup-retain-count=2")) as cluster:
        (server,) = cluster.servers
        wait_for_more([server], 5)
        server.stop()
        old = backups(target)
        assert 2 <= len(old) <= 4  # the last one may not have been followed by retention
        shutil.rmtree(server.data_dir)
        server.start()
        for _ in range(3):
            kvstore(f"--endpoints={server.endpoint}", "put", "new", "data")
        wait_for_more([server], 4)
        server.stop()
    after = backups(target)
    assert after[: len(old)] == old
    assert after[-1].cluster_id == old[0].cluster_id
    assert (target / "notes.json").exists()


def restore_latest(target: Path, server: Server) -> None:
    kvstore(
        *("snapshot", "restore", str(target), "--latest", "--bump-revision=1000"),
        *("--mark-compacted", f"--name={server.name}", f"--data-dir={server.data_dir}"),
        f"--initial-cluster={server.cluster}",
        f"--initial-advertise-peer-urls={server.peer_url}",
    )


@pytest.mark.slow
def test_rehearsal_is_not_taken_for_production_but_a_recovery_is(tmp_path):
    target = tmp_path / "backups"
    latest = ("snapshot", "status", str(target), "--latest")
    rehearsal = make_cluster(tmp_path / "clone", extra=flags(target, "--backup-retain-count=1"))
    with make_cluster(tmp_path) as cluster:
        (server,), (clone,) = cluster.servers, rehearsal.servers
        kvstore(f"--endpoints={server.endpoint}", "put", "app/a", "production")
        server.stop()
        server.extra = flags(target, interval_s=3600)
        server.start()
        until(lambda: SAVED in server.log(), "the first backup")
        (original,) = backups(target)
        restore_latest(target, clone)
        with rehearsal:
            kvstore(f"--endpoints={clone.endpoint}", "put", "app/a", "rehearsal")
            wait_for_more([clone], 4)
        first, *cloned = backups(target)
        assert first == original and cloned[0].first_time < cloned[0].time
        assert f"may be a clone of {original.cluster_id:x}" in kvstore(*latest, code=1)
        kvstore(f"--endpoints={server.endpoint}", "del", "app/a")
        undo = ("snapshot", "restore-prefix", str(target), "--latest", "--prefix=app/")
        kvstore(f"--endpoints={server.endpoint}", *undo)
        assert "production" in kvstore(f"--endpoints={server.endpoint}", "get", "app/a")

        for each in cloned:
            open_destination(str(target)).delete(each)
        server.kill()
        shutil.rmtree(server.data_dir)
        restore_latest(target, server)
        server.start()
        until(lambda: server.log().count(SAVED) == 2, "the successor's backup")
        assert kvstore(*latest) == kvstore(
            "snapshot", "status", f"{target}/{backups(target)[-1].name}"
        )


@pytest.mark.slow
def test_backup_of_a_learner_can_be_restored_to_a_time(tmp_path):
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        learner = add_learner(cluster, *flags(tmp_path / "backups", interval_s=12))
        until(lambda: SAVED in learner.log(), "the first backup")
        revision = client.put("color", "green").header.revision
        time.sleep(4)  # A restore may omit the changes of the last three seconds.
        target = format_time(int(time.time() * 1000))
        time.sleep(0.01)
        client.delete("color")
        wait_for_more([learner], 1)
    restore = ("snapshot", "restore", f"{tmp_path}/backups", f"--data-dir={tmp_path}/restored")
    assert f"Restored revision {revision} " in kvstore(*restore, f"--to-time={target}")


@pytest.mark.slow
def test_leader_without_backups_and_a_broken_local_directory(tmp_path):
    cluster = make_cluster(tmp_path, size=3)
    leader, broken, working = cluster.servers
    (tmp_path / "file").touch()
    broken.extra, working.extra = flags(tmp_path / "file/b"), flags(tmp_path / "backups")
    with cluster:
        members = kvstore(f"--endpoints={leader.endpoint}", "member", "list").splitlines()
        leader_id = next(line.split(",")[0] for line in members if f" {leader.name}," in line)
        kvstore(f"--endpoints={cluster.endpoints}", "move-leader", leader_id)
        wait_for_more([working], 4)
        assert metric(leader, "etcd_server_is_leader") == 1
        assert metric(broken, "kvstore_backup_failures_total") > 0
        assert "file/b" in api_status(working)["last_error"]


@pytest.mark.slow
def test_member_with_a_hanging_destination_is_passed_over(tmp_path):
    cluster = make_cluster(tmp_path, size=2)
    hanging, working = cluster.servers
    # Reading a manifest that is a named pipe blocks, like an unresponsive network file system.
    (tmp_path / "hanging").mkdir()
    os.mkfifo(tmp_path / "hanging" / f"{new_name(1, 0, 1)}.json")
    hanging.extra, working.extra = flags(tmp_path / "hanging"), flags(tmp_path / "backups")
    with cluster:
        wait_for_more([working], 2)
        assert SAVED not in hanging.log()
        assert hanging.stop() == 0


@pytest.mark.slow
def test_backups_start_with_authentication_enabled(tmp_path):
    with make_cluster(tmp_path) as cluster:
        (server,) = cluster.servers
        for command in ("user add root:secret", "role add root", "user grant-role root root"):
            kvstore(f"--endpoints={server.endpoint}", *command.split())
        kvstore(f"--endpoints={server.endpoint}", "auth", "enable")
        server.stop()
        server.extra = flags(tmp_path / "backups")
        server.start()
        wait_for_more([server], 1)
    assert backups(tmp_path / "backups")[0].lineage


@pytest.mark.slow
def test_full_store_is_backed_up(tmp_path):
    with make_cluster(tmp_path, extra=["--quota-backend-bytes=1"]) as cluster:
        (server,) = cluster.servers
        assert "space" in kvstore(f"--endpoints={server.endpoint}", "put", "a", "b", code=1)
        server.stop()
        server.extra += flags(tmp_path / "backups")
        server.start(wait=False)  # the alarm makes it unhealthy
        wait_for_more([server], 2)


@pytest.mark.slow
def test_hanging_destination_delays_neither_writes_nor_shutdown(tmp_path):
    (port,) = free_ports(1)
    more = (f"--backup-s3-endpoint=http://127.0.0.1:{port}", "--backup-timeout=3s")
    cluster = make_cluster(tmp_path, extra=flags("s3://bucket/prefix", *more))
    (server,) = cluster.servers
    server.variables |= {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
    }
    with socket.create_server(("127.0.0.1", port)), cluster:  # never responds
        until(lambda: "scheduled backup failed: no result after 3 s" in server.log(), "timeout")
        server.stop()
        server.extra = (*server.extra, "--backup-timeout=10m")
        server.start()
        kvstore(f"--endpoints={server.endpoint}", "put", "a", "b")
        assert api_status(server)["age_seconds"] is None
        assert server.stop(timeout_s=3) == 0
