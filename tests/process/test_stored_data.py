"""Data written by earlier versions opens completely, accepts writes, and opens again."""

from __future__ import annotations

import lzma
import re
import tarfile
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.registry import Status
from kvstore.store.storage.check import check_data_dir
from tests.stored import make
from tests.stored.contents import read, start
from tests.support.command import kvstore
from tests.support.servers import Cluster, make_cluster

pytestmark = pytest.mark.process

STORED = sorted((Path(__file__).parents[1] / "stored").glob("format-*/*.tar.xz"))


def test_stored_fixtures_exist() -> None:
    assert {path.name for path in STORED} == {"killed.tar.xz", "stopped.tar.xz"}


@pytest.mark.parametrize("packed", STORED, ids=lambda path: f"{path.parent.name}-{path.name[:-7]}")
def test_stored_data_opens_and_accepts_writes(packed: Path, tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path)
    server = cluster.servers[0]
    server.data_dir.mkdir(mode=0o700)
    with tarfile.open(packed) as archive:
        archive.extractall(server.data_dir)  # Python 3.11.2 has no `filter` argument
    assert check_data_dir(server.data_dir).clean
    expected = packed.with_name(packed.name.replace(".tar.xz", ".txt")).read_text()
    # Advertise the original peer URL but listen on a free port, which works for a single member.
    server.advertised_peer_port = int(expected.partition(", voter, http://127.0.0.1:")[2][:5])
    server.cluster = f"{server.name}={server.peer_url}"
    try:
        start(server)
        assert read(server.endpoint) == expected
        server.stop()
        start(server)
        assert read(server.endpoint) == expected, "after another start"

        with Client(server.endpoint) as client:
            before = int(expected.removeprefix("revision ").partition(",")[0])
            client.alarm_disarm()
            assert client.put("versions", "v6").header.revision == before + 1
            found = client.get("versions")
            assert found is not None
            assert (found.value, found.version) == (b"v6", 7)
            client.lease_revoke(0x101)
            assert not client.get_prefix("leased/").kvs
            client.registry.set_status("payment", "payment-2", reported=Status.UP)
            client.compact(before)
        written = read(server.endpoint)
        for end in (server.stop, server.kill):
            end()
            start(server)
            assert read(server.endpoint) == written
    finally:
        cluster.close()


@pytest.mark.parametrize(
    "directory", sorted({path.parent for path in STORED}), ids=lambda d: d.name
)
def test_stored_backup_and_a_current_backup_restore_completely(
    directory: Path, tmp_path: Path
) -> None:
    """The current backup is taken from the cluster restored from the stored one."""
    expected = without_members((directory / "stopped.txt").read_text())
    backup = tmp_path / "0.db"
    backup.write_bytes(lzma.decompress((directory / "backup.db.xz").read_bytes()))
    for attempt in ("1", "2"):
        with restored(backup, tmp_path / attempt) as cluster:
            server = cluster.servers[0]
            assert without_members(read(server.endpoint)) == expected, attempt
            backup = tmp_path / f"{attempt}.db"
            kvstore(f"--endpoints={server.endpoint}", "snapshot", "save", str(backup))


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["036e17f", "610a8519", "34926f14", "96ce8cac", "a012ac6f"])
def test_data_and_backups_of_later_commits(commit, tmp_path, tmp_path_factory):
    make.main(commit, tmp_path)
    for name in ("stopped", "killed"):
        test_stored_data_opens_and_accepts_writes(
            tmp_path / f"{name}.tar.xz", tmp_path_factory.mktemp(name)
        )
    test_stored_backup_and_a_current_backup_restore_completely(
        tmp_path, tmp_path_factory.mktemp("backup")
    )


def restored(backup: Path, directory: Path) -> Cluster:
    """Returns a single-member cluster restored from the backup."""
    cluster = make_cluster(directory)
    (server,) = cluster.servers
    words = (f"--name={server.name}", f"--data-dir={server.data_dir}")
    words += (f"--initial-cluster={server.cluster}",)
    words += (f"--initial-advertise-peer-urls={server.peer_url}",)
    kvstore("snapshot", "restore", str(backup), *words)
    return cluster


def without_members(text: str) -> str:
    """Removes the lines that a restore changes: cluster ID, members and alarms."""
    return re.sub(r"^(cluster|member|alarm) .*\n", "", text, flags=re.M)
