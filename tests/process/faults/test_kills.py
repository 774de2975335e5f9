"""Kills and power losses of a single member lose no acknowledged write and corrupt no file."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from kvstore.pb import rpc_pb2
from tests.support.faults.power_loss import scramble_store, simulate_reboot, store_path
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, Server, make_cluster
from tests.support.time_limits import until
from tests.support.traffic import Writers
from tests.unit.frontends.grpc.client import op_put

KILLS = int(os.environ.get("KVSTORE_KILLS", "6"))

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(60 + 6 * KILLS)]


def check(server: Server) -> subprocess.CompletedProcess[str]:
    """Runs the offline check of the data directory."""
    return subprocess.run(
        [*KVSTORE[:-1], "check", "--data-dir", str(server.data_dir)],
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).resolve().parents[3],
    )


def assert_clean(server: Server) -> None:
    checked = check(server)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def pairs(server: Server) -> dict[str, str]:
    with Rpc(server.endpoint, timeout_s=20) as rpc:
        return {kv.key.decode(): kv.value.decode() for kv in rpc.range("\0", "\0").kvs}


@pytest.mark.slow
def test_single_member_survives_repeated_kills(tmp_path: Path) -> None:
    rng = random.Random(3)
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Writers(cluster, count=6) as writers:
            for number in range(KILLS):
                writers.wait_success_after(time.monotonic())
                time.sleep(rng.random() * 0.4)
                server.kill()
                if number % 5 == 0:
                    assert_clean(server)
                server.start()
        found = pairs(server)
        lost = [key for key, value in writers.acked.items() if found.get(key) != value]
        assert len(writers.acked) > 20 * KILLS
        assert not lost, f"{len(lost)} of {len(writers.acked)} acknowledged writes are missing"
        print(f"\n{KILLS} kills, {len(writers.acked)} writes acknowledged, none lost")
        assert server.stop() == 0
        assert_clean(server)


def store(server: Server) -> Path:
    return store_path(server.data_dir)


def scramble(server: Server) -> None:
    scramble_store(server.data_dir)


def truncate(server: Server) -> None:
    os.truncate(store(server), 5000)


def delete(server: Server) -> None:
    store(server).unlink()


def delete_all(server: Server) -> None:
    shutil.rmtree(store(server).parent)


def zeros(server: Server) -> None:
    store(server).write_bytes(bytes(store(server).stat().st_size))


def nothing(_: Server) -> None:
    pass


SLOW_DAMAGES = [
    pytest.param(damage, marks=pytest.mark.slow) for damage in (truncate, delete, delete_all, zeros)
]


@pytest.mark.parametrize(
    "damage", [pytest.param(nothing, marks=pytest.mark.nightly), scramble, *SLOW_DAMAGES]
)
def test_power_loss_rebuilds_the_store(tmp_path: Path, damage: Callable[[Server], None]) -> None:
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            for number in range(60):
                rpc.put(f"k{number % 40}", f"v{number}" * 50)
            rpc.delete("k1")
            before = rpc.hash_kv()
        server.kill()
        if damage is not delete_all:
            simulate_reboot(server.data_dir)
        damage(server)
        server.start()
        with Rpc(server.endpoint) as rpc:
            after = rpc.hash_kv()
            assert (after.hash, after.header.revision) == (before.hash, before.header.revision)
            rpc.put("k0", "and on")
        server.kill()
        server.start()
        with Rpc(server.endpoint) as rpc:
            assert rpc.get("k0") == b"and on"
        assert server.stop() == 0
        assert_clean(server)


def test_power_loss_after_snapshots_and_compaction(tmp_path: Path) -> None:
    """The store is rebuilt from a snapshot file and the subsequent log."""
    with make_cluster(tmp_path, extra=("--snapshot-count=50",)) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            # A snapshot needs 64 MiB of log. The branch that is not taken keeps the store small.
            padding = op_put(b"never", bytes(1_000_000))
            for number in range(70):
                put = op_put(b"k%d" % (number % 10), b"%d" % number * 5000)
                request = rpc_pb2.TxnRequest(success=[put], failure=[padding])
                response = rpc.call("KV", "Txn", request)
            snapshots = server.data_dir / "member" / "snap"
            until(lambda: list(snapshots.glob("*.kvs")), "a snapshot")
            compaction = rpc_pb2.CompactionRequest(revision=response.header.revision - 5)
            rpc.call("KV", "Compact", compaction)
            for number in range(20):
                rpc.put(f"s{number}", "small")
            before = rpc.hash_kv()
        server.kill()
        simulate_reboot(server.data_dir)
        scramble(server)
        server.start()
        with Rpc(server.endpoint) as rpc:
            after = rpc.hash_kv()
        assert (after.hash, after.compact_revision) == (before.hash, before.compact_revision)


def test_corrupt_store_stops_the_member_and_is_rebuilt(tmp_path: Path) -> None:
    """Bit rot: a value whose checksum does not match is never served."""
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            for number in range(130):
                rpc.put(f"k{number}", f"v{number}" * 50)
            before = rpc.hash_kv().hash
        data = bytearray(store(server).read_bytes())
        at = data.rindex(b"v123v123v123")
        data[at] ^= 0x20
        # LMDB keeps old copies of pages, so corrupt all of them.
        while (at := data.rfind(b"v123v123v123", 0, at)) >= 0:
            data[at] ^= 0x20
        with store(server).open("r+b") as file:
            file.write(data)
        with Rpc(server.endpoint) as rpc, pytest.raises(grpc.RpcError):
            rpc.range("k", "l")
        assert server.wait(10) != 0
        assert "store.mdb" in server.log()
        server.start()
        with Rpc(server.endpoint) as rpc:
            assert rpc.hash_kv().hash == before
            assert rpc.get("k123") == b"v123" * 50
