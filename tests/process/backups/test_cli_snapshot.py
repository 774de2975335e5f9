"""`snapshot save`, `status` and `restore`, and clusters that start from a backup."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvstore.client import Client, CompactedError
from kvstore.client.registry import Instance
from tests.support.builds import environment
from tests.support.command import kvstore
from tests.support.ports import free_ports
from tests.support.servers import KVSTORE, STABLE_LEADER, Cluster, Server, make_cluster
from tests.support.time_limits import until
from tests.unit.extensions.backups.kit import write_keys

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of ten keys, one of them with a lease, at revision 11."""
    directory = tmp_path_factory.mktemp("old")
    with make_cluster(directory) as cluster:
        where = f"--endpoints={cluster.endpoints}"
        with Client(cluster.endpoints) as client:
            for number in range(9):
                client.put(f"key{number}", f"value{number}")
            client.put("leased", "x", lease=client.lease_grant(3600).id)
        path = directory / "backup.db"
        output = kvstore(where, "snapshot", "save", str(path))
        assert output == f"Snapshot saved at {path}\n"
    return path


def restored(directory: Path, backup: Path, size: int, *more: str) -> Cluster:
    """Returns a cluster whose data directories were restored from the backup."""
    ports = free_ports(3 * size)
    names = [f"new{i}" for i in range(size)]
    urls = [f"http://127.0.0.1:{ports[3 * i + 1]}" for i in range(size)]
    line = ",".join(f"{name}={url}" for name, url in zip(names, urls, strict=True))
    servers = []
    for i, name in enumerate(names):
        server = Server(KVSTORE, name, directory, *ports[3 * i : 3 * i + 3], cluster=line)
        kvstore(
            "snapshot",
            "restore",
            str(backup),
            f"--name={name}",
            f"--data-dir={server.data_dir}",
            f"--initial-cluster={line}",
            f"--initial-advertise-peer-urls={urls[i]}",
            "--initial-cluster-token=second",
            *more,
        )
        server.extra = ("--initial-cluster-token=second", *STABLE_LEADER)
        servers.append(server)
    return Cluster(servers)


def hash_of(server: Server) -> int:
    """Returns the member's HashKV at the cluster's latest revision."""
    with Client(server.endpoint) as client:
        client.get("any")  # a linearizable read waits for the member to catch up
        return client.hash_kv().hash


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.nightly)])
def test_restored_cluster_has_the_keys_and_accepts_writes(
    backup: Path, tmp_path: Path, size: int
) -> None:
    started_us = time.time_ns() // 1000
    with restored(tmp_path, backup, size) as cluster:
        for server in cluster.servers:
            where = f"--endpoints={server.endpoint}"
            assert kvstore(where, "get", "key", "--prefix", "--count-only").strip() == "9"
        where = f"--endpoints={cluster.endpoints}"
        lease = kvstore(where, "lease", "list").split()[-1]
        assert "attached keys([leased])" in kvstore(where, "lease", "timetolive", lease, "--keys")
        members = kvstore(where, "member", "list").splitlines()
        assert sorted(line.split(", ")[2] for line in members) == [
            server.name for server in cluster.servers
        ]
        header = json.loads(kvstore(where, "put", "after", "1", "-w", "json"))["header"]
        assert started_us < header["revision"] < time.time_ns() // 1000
        assert kvstore(where, "get", "key", "--prefix", "--count-only", "--rev=3").strip() == "2"
        cluster.servers[0].stop()
        cluster.servers[0].start()
        where = f"--endpoints={cluster.servers[0].endpoint}"
        assert kvstore(where, "get", "after", "--print-value-only") == "1\n"


def test_continued_history_has_no_jump_and_keeps_leases(backup: Path, tmp_path: Path) -> None:
    with (
        restored(tmp_path, backup, 1, "--continue-history") as cluster,
        Client(cluster.endpoints) as client,
        client.watch("after", start_revision=12) as watch,
    ):
        assert client.put("after", "1").header.revision == 12
        assert next(watch).events[0].kv.value == b"1"
        assert client.keep_alive_once(client.get("leased").lease).ttl_s == 3600


@pytest.mark.parametrize("flags", [["--to-revision=3"], ["--bump-revision=5", "--mark-compacted"]])
def test_history_cannot_continue_from_another_revision(flags: list[str], backup: Path) -> None:
    output = kvstore("snapshot", "restore", str(backup), "--continue-history", *flags, code=128)
    assert "--continue-history needs the whole backup" in output


def test_watches_before_a_bumped_revision_are_compacted(backup: Path, tmp_path: Path) -> None:
    bump = ("--bump-revision=1000", "--mark-compacted")
    with (
        restored(tmp_path, backup, 3, *bump) as cluster,
        Client(cluster.endpoints.split(",")) as client,
    ):
        for start in (5, 11, 500, 1010):
            watching = client.watch("key", prefix=True, start_revision=start)
            with watching as watch, pytest.raises(CompactedError):
                next(watch)
        revision = client.put("after", "1").header.revision
        assert revision >= 1012
        with client.watch("after", start_revision=revision) as watch:
            assert next(watch).events[0].kv.value == b"1"
        assert len(client.get_prefix("key").kvs) == 9
        hashes = {hash_of(server) for server in cluster.servers}
        assert len(hashes) == 1
        cluster.servers[0].stop()
        cluster.servers[0].start()
        assert len(client.get_prefix("key").kvs) == 9


@pytest.mark.parametrize("given", ["--bump-revision=5", "--mark-compacted"])
def test_bump_revision_and_mark_compacted_require_each_other(given: str, backup: Path) -> None:
    output = kvstore("snapshot", "restore", str(backup), given, code=128)
    assert "--bump-revision and --mark-compacted must be set together" in output


def test_status_describes_the_backup(backup: Path) -> None:
    _, revision, keys, _ = kvstore("snapshot", "status", str(backup)).split(", ")
    assert (revision, keys) == ("11", "10")
    status = json.loads(kvstore("snapshot", "status", str(backup), "-w", "json"))
    assert status["engine"] == "bbolt"


def test_corrupt_backup_is_rejected_and_leaves_no_files(backup: Path, tmp_path: Path) -> None:
    data = bytearray(backup.read_bytes())
    data[len(data) // 2] ^= 1
    damaged = tmp_path / "damaged.db"
    damaged.write_bytes(data)
    target = tmp_path / "data"
    for argv in (("status", str(damaged)), ("restore", str(damaged), f"--data-dir={target}")):
        output = kvstore("snapshot", *argv, code=1)
        assert output.startswith(f"Error: {damaged} cannot be used: the SHA-256 does not match")
    assert not target.exists()


def test_nonempty_data_directory_is_rejected_and_unchanged(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("data")
    output = kvstore("snapshot", "restore", str(backup), f"--data-dir={tmp_path}", code=1)
    assert "exists and is not empty" in output
    assert (tmp_path / "precious").read_text() == "data"


def instance(id: str) -> Instance:
    return Instance(service="pay", id=id, address="h", ports={"p": 1}, ttl_s=600)


def restore_in_place(server: Server, backup: Path) -> None:
    """Restores the backup using the member's existing flags."""
    shutil.rmtree(server.data_dir)
    kvstore(
        "snapshot",
        "restore",
        str(backup),
        f"--name={server.name}",
        f"--data-dir={server.data_dir}",
        f"--initial-cluster={server.cluster}",
        f"--initial-advertise-peer-urls={server.peer_url}",
    )


def test_member_that_missed_a_restore_is_rejected_with_instructions(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3, extra=STABLE_LEADER) as cluster:
        *others, asleep = cluster.servers
        with Client([server.endpoint for server in others]) as client:
            client.put("k", "good")
            client.snapshot(tmp_path / "backup")
            client.put("k", "accidental write")
            for server in cluster.servers:
                server.stop()
            for server in others:
                restore_in_place(server, tmp_path / "backup")
                server.start(wait=False)
            until(lambda: all(server.healthy() for server in others), timeout_s=30)
            client.put("new", "written since the restore")
            asleep.start(wait=False)
            until(lambda: " member replace " in asleep.log(), timeout_s=20)
            found = {server.name: at(server, "member", "list") for server in others}
        for server in others:
            assert at(server, "get", "k", "--print-value-only") == "good\n"
            assert at(server, "get", "new", "--print-value-only") == "written since the restore\n"
            assert f"{asleep.peer_url} predates a restore" in server.log()
        assert not asleep.healthy()
        new_id = next(
            line.split(",")[0] for line in found["n1"].splitlines() if f" {asleep.name}," in line
        )
        assert f" member replace {new_id} --name={asleep.name} " in asleep.log()


def at(server: Server, *argv: str) -> str:
    return kvstore(f"--endpoints={server.endpoint}", *argv)


def test_caches_reload_after_a_restore(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Client(server.endpoint) as client:
            client.put("cfg/a", "old")
            client.registry.register_instance(instance("a"))
            client.snapshot(tmp_path / "backup")
            for number in range(20):
                client.put("cfg/a", f"new {number}")
            client.registry.register_instance(instance("b"))
            with (
                client.tree_cache("cfg/") as cache,
                client.registry.resolver("pay") as resolver,
                client.registry.watch("pay") as watch,
            ):
                assert len(resolver.wait_ready(20).instances()) == 2
                assert watch.get(20)
                client.put("cfg/b", "made after the backup")
                assert cache.wait_for(lambda cache: len(cache) == 2, timeout=20)
                server.stop()
                restore_in_place(server, tmp_path / "backup")
                server.start()
                assert cache.wait_for(lambda cache: cache.get("cfg/b") is None, timeout=20)
                reloaded = next(update for update in watch if update.is_snapshot)
                assert [each.id for each in reloaded.snapshot] == ["a"]
                until(lambda: len(resolver.instances()) == 1, timeout_s=20)
                client.put("cfg/c", "made after the restore")
                assert cache.wait_for(lambda cache: cache.get("cfg/c") is not None, timeout=20)
                assert [(kv.key, kv.value) for kv in cache.items()] == [
                    (b"cfg/a", b"old"),
                    (b"cfg/c", b"made after the restore"),
                ]


def test_stale_backup_needs_an_option_and_warns(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        (server,) = cluster.servers
        at(server, "put", "k", "v")
        (tmp_path / "link").symlink_to("/dev/stdout")
        command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={server.endpoint}"]
        command += ["snapshot", "save"]
        with (tmp_path / "redirected").open("wb") as file:
            subprocess.run([*command, str(tmp_path / "link")], stdout=file, check=True)
        at(server, "member", "add", "absent", f"--peer-urls=http://127.0.0.1:{free_ports(1)[0]}")
        for target in (tmp_path / "stale.db", f"{tmp_path}/stale/"):
            refused = subprocess.run([*command, target], capture_output=True, check=False)
            assert refused.returncode == 1 and b"--allow-stale" in refused.stderr
        assert not [each for each in tmp_path.glob("*stale*") if each.is_file()]
        assert not list(tmp_path.glob("stale/*"))
        piped = subprocess.run([*command, "--allow-stale", "-"], capture_output=True, check=True)
    assert b"Warning: the backup may be stale" in piped.stderr
    assert (tmp_path / "link").is_symlink()
    (tmp_path / "piped").write_bytes(piped.stdout)
    for name in ("redirected", "piped"):
        output = kvstore(
            "snapshot", "restore", str(tmp_path / name), f"--data-dir={tmp_path}/{name}.d"
        )
        assert output.startswith("Restored revision 2 ")


@pytest.mark.slow
def test_stale_backup_is_stored_even_if_the_warning_cannot_be_printed(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, Path("/dev/full").open("wb") as full:
        (server,) = cluster.servers
        at(server, "put", "k", "v")
        at(server, "member", "add", "absent", f"--peer-urls=http://127.0.0.1:{free_ports(1)[0]}")
        command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={server.endpoint}"]
        command += ["snapshot", "save", "--allow-stale", f"{tmp_path}/d/"]
        subprocess.run(command, stderr=full, check=False)
    flags = ("--latest", f"--data-dir={tmp_path}/restored")
    output = kvstore("snapshot", "restore", f"{tmp_path}/d/", *flags)
    assert "Restored revision 2 " in output


@pytest.mark.slow
def test_save_to_a_destination_records_the_cluster_and_revision(tmp_path: Path) -> None:
    keys = f"--encryption-key-file={write_keys(tmp_path / 'keys', 1)}"
    with make_cluster(tmp_path) as cluster:
        where = f"--endpoints={cluster.endpoints}"
        header = json.loads(kvstore(where, "put", "key", "value", "-w", "json"))["header"]
        saved = kvstore(where, "snapshot", "save", f"{tmp_path}/backups/", keys).split()[-1]
    [listed] = json.loads(kvstore("snapshot", "list", f"{tmp_path}/backups", "-wjson"))["backups"]
    assert int(listed["cluster_id"], 16) == header["cluster_id"]
    status = json.loads(kvstore("snapshot", "status", saved, keys, "-wjson"))
    assert status["revision"] == listed["revision"] == header["revision"] + 1  # the lineage's write


@pytest.mark.slow
def test_files_need_no_extension(tmp_path: Path) -> None:
    code = (
        "import sys; from kvstore.cli.main import main; "
        "sys.modules['kvstore.extensions'] = None; main()"
    )

    def run(*words: str) -> str:
        command = [
            sys.executable,
            "-c",
            code,
            f"--endpoints={cluster.endpoints}",
            "snapshot",
            *words,
        ]
        done = subprocess.run(command, capture_output=True, text=True, env=environment())
        assert done.returncode == 0, done.stderr
        return done.stdout

    file = str(tmp_path / "backup.db")
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        for key in ("/app/a", "/consul/kv/a", "/kvstore/gateway/plans/a"):
            client.put(key, "saved")
        revision = client.put("/app/a", "later").header.revision
        run("save", file)
        client.delete("/", prefix=True)
        run("restore-prefix", file, "--prefix=/", f"--to-revision={revision - 1}")
        internal = run("restore-prefix", file, "--prefix=/kvstore/gateway/")
        assert "belongs to an extension that is not installed" in internal
        assert [(kv.key, kv.value) for kv in client.get_prefix("/")] == [(b"/app/a", b"saved")]
    assert f", {revision}, " in run("status", file)
    assert f"Restored revision {revision} " in run("restore", file, f"--data-dir={tmp_path}/new")
    assert "s3://" not in run("--help") + run("restore", "--help")
