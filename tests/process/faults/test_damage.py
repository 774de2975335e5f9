"""Random damage to the files of a stopped member: no wrong response, lost write or operator action.

Only a supervisor's action is allowed: starting a member again after it has exited.
"""

from __future__ import annotations

import os
import random
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from kvstore.pb import rpc_pb2
from tests.process.faults.lmdb_pages import PAGE_BYTES, regions
from tests.sim.campaigns import counts
from tests.support.faults.cluster import documented_disks
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.runner import nightly_seeds
from tests.support.servers import Cluster, Server, make_cluster
from tests.support.sizes import nightly
from tests.support.time_limits import until
from tests.support.traffic import leader_of, settled_hashes

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(7200)]

SERVER = (sys.executable, "-m", "tests.process.faults.worn_server", "serve")
FILES = {
    "last segment": "wal/*.wal",
    "segment": "wal/*.wal",
    "store": "db/store.mdb",
    "snapshot": "snap/*.kvs",
    "witness": "wal/witness*",
    "store mark": "db/store.mark",
    "history of repairs": "repairs",
}
WEIGHTS = (5, 3, 6, 4, 1, 1, 1)
KINDS = ("flip", "zeroed page", "misplaced page", "truncation", "deletion", "read error")
STARTS_MAX = 3
QUOTA_BYTES = 16 * 1024**2


def offset_in_use(path: Path, rng: random.Random) -> int:
    content = path.read_bytes()
    if path.suffix != ".mdb":
        return rng.randrange(len(content.rstrip(b"\0")) or 1)
    region = rng.choice([each for each in regions(content) if "unused" not in each.kind])
    return rng.randrange(region.start, max(region.end, region.start + 1))


def damage(server: Server, path: Path, kind: str, rng: random.Random) -> None:
    at = offset_in_use(path, rng)
    page, other = at - at % PAGE_BYTES, offset_in_use(path, rng) // PAGE_BYTES * PAGE_BYTES
    with path.open("r+b", buffering=0) as file:
        fd = file.fileno()
        size = len(os.pread(fd, PAGE_BYTES, page))
        match kind:
            case "flip":
                os.pwrite(fd, bytes([os.pread(fd, 1, at)[0] ^ 1 << rng.randrange(8)]), at)
            case "zeroed page":
                os.pwrite(fd, bytes(size), page)
            case "misplaced page":
                os.pwrite(fd, os.pread(fd, size, other), page)
            case "truncation":
                file.truncate(at)
            case "deletion":
                path.unlink()
            case _:
                server.variables = {"UNREADABLE": f"{at}:{path}"}


class Model:
    """Writes to a cluster, and knows what it must contain."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._written = 0
        self.values: dict[bytes, bytes] = {}

    def write(self, count: int) -> None:
        """Each transaction is conditional, so that its result depends on the member's data."""
        with Rpc(self._rng.choice(self._cluster.servers).endpoint, timeout_s=30) as rpc:
            for _ in range(count):
                self._written += 1
                key = b"k%d" % self._rng.randrange(400) + b"-long" * self._rng.choice((0, 0, 150))
                value = b"%d." % self._written * self._rng.choice((1, 10, 100, 1500))
                is_absent = rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.VERSION, version=0)
                put = [rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value))]
                request = rpc_pb2.TxnRequest(compare=[is_absent], success=put, failure=put)
                response = rpc.call("KV", "Txn", request)
                assert response.succeeded == (key not in self.values)
                self.values[key] = value
            compaction = rpc_pb2.CompactionRequest(revision=response.header.revision)
            rpc.call("KV", "Compact", compaction)

    def is_served_by(self, server: Server) -> bool:
        """Returns whether the member responds, and fails if it responds with other data."""
        with Rpc(server.endpoint, timeout_s=1) as rpc, suppress(grpc.RpcError):
            assert {kv.key: kv.value for kv in rpc.range("k", "l").kvs} == self.values
            return True
        return False


def supervise(server: Server, model: Model) -> None:
    """Starts the member, again after each exit, until it serves all data."""
    starts = 0

    def serves() -> bool:
        nonlocal starts
        if not server.running:
            starts += 1
            assert starts <= STARTS_MAX, server.log()[-3000:]
            server.start(wait=False)
            server.variables = {}
        return model.is_served_by(server) and server.healthy()

    until(serves, f"{server.name} to serve", timeout_s=120)


@pytest.mark.parametrize("damages", [2, nightly(500)])
def test_a_damaged_member_repairs_itself(tmp_path: Path, damages: int) -> None:
    rng, applied = random.Random(nightly_seeds.NIGHT), Counter()
    flags = [f"--quota-backend-bytes={QUOTA_BYTES}"]
    cluster = make_cluster(tmp_path, size=3, argv=SERVER, extra=flags)
    # Mounting requires root, which only the nightly run has for certain.
    with documented_disks(cluster.servers if damages > 2 else (), QUOTA_BYTES), cluster:
        model = Model(cluster, rng)
        model.write(60)
        while applied.total() < damages:
            model.write(rng.choice((3, 15)))
            victim = rng.choice([*cluster.servers, leader_of(cluster)])
            rng.choice((victim.kill, victim.stop))()
            (name,), kind = rng.choices(list(FILES), WEIGHTS), rng.choice(KINDS)
            paths = sorted((victim.data_dir / "member").glob(FILES[name]))
            if paths:
                path = paths[-1] if name == "last segment" else rng.choice(paths)
                print(f"{applied.total()}: {kind} in {path}")
                damage(victim, path, kind, rng)
                applied[f"{name}: {kind}"] += 1
            supervise(victim, model)
            for server in cluster.servers:
                supervise(server, model)
        assert len(set(settled_hashes(cluster))) == 1
    counts.record("damage", damages=applied.total(), **applied)


def test_repair_reaches_peers_whose_urls_have_changed(tmp_path: Path) -> None:
    """The repair starts from a snapshot that has the old URLs."""
    with make_cluster(tmp_path, size=3) as cluster:
        victim, *peers = cluster.servers
        model = Model(cluster, random.Random(1))
        model.write(20)
        for peer in peers:
            (peer.peer_port,) = free_ports(1)
            with Rpc(peer.endpoint, timeout_s=30) as rpc:
                member_id = rpc.status().header.member_id
                update = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=[peer.peer_url])
                rpc.call("Cluster", "MemberUpdate", update)
            peer.stop()
            peer.start()
        victim.kill()
        for pattern in ("db/store.mdb", "wal/*.wal"):
            for path in (victim.data_dir / "member").glob(pattern):
                path.unlink()
        supervise(victim, model)
