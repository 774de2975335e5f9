"""The only member of a cluster starts with whatever its intact files prove, and never guesses."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.faults.power_loss import newest_segment
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, Server, make_cluster
from tests.support.time_limits import until
from tests.support.traffic import metric

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]


def ends_with(server: Server, *patterns: str) -> int:
    """Starts a server that must exit, checks its log for the patterns, and returns the exit
    code."""
    server.start(wait=False)
    code = server.wait(20)
    log = server.log()
    for pattern in patterns:
        assert re.search(pattern, log, flags=re.I), f"{pattern!r} is not in:\n{log[-3000:]}"
    assert "Traceback" not in log, log[-3000:]
    return code


def test_corrupt_wal_without_a_store_is_rejected_and_never_truncated(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        # A new member takes a snapshot soon. If that had the corrupt entry, nothing would be lost.
        until(lambda: "saved snapshot" in server.log(), "the snapshot after the bootstrap")
        with Rpc(server.endpoint) as rpc:
            for number in range(40):
                rpc.put(f"k{number}", "v" * 100)
        server.kill()
        segment = newest_segment(server.data_dir)
        middle = segment.read_bytes().index(b"k20")
        with segment.open("r+b") as file:
            file.seek(middle)
            (byte,) = file.read(1)
            file.seek(middle)
            file.write(bytes((byte ^ 0x10,)))
        damaged = segment.stat()
        (server.data_dir / "member" / "db" / "store.mdb").unlink()
        assert ends_with(server, r"corrupt|damaged", segment.name, "snapshot salvage") != 0
        found = segment.stat()
        assert (found.st_size, found.st_mtime_ns) == (damaged.st_size, damaged.st_mtime_ns), (
            "a corrupt WAL must not be modified"
        )
        checked = subprocess.run(
            [*KVSTORE[:-1], "check", "--data-dir", str(server.data_dir)],
            capture_output=True,
            text=True,
            cwd=Path(__file__).resolve().parents[3],
        )
        assert checked.returncode == 1, checked.stdout + checked.stderr
        assert segment.name in checked.stdout + checked.stderr


def test_lost_database_file_is_rebuilt(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            for number in range(40):
                rpc.put(f"k{number}", f"v{number}")
            before = rpc.hash_kv().hash
        server.kill()
        shutil.rmtree(server.data_dir / "member" / "db")
        server.start()
        with Rpc(server.endpoint) as rpc:
            assert rpc.hash_kv().hash == before
            assert rpc.get("k39") == b"v39"


def test_repeated_crashes_rebuild_the_store(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            rpc.put("k", "v")
        for rebuilds in (0, 1):
            server.signal(signal.SIGBUS)
            server.wait()
            server.start()
            assert metric(server.http, 'kvstore_repairs_total{kind="store"}') == rebuilds
        with Rpc(server.endpoint) as rpc:
            assert rpc.get("k") == b"v"
