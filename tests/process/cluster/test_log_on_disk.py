"""Real members read log entries that are no longer in memory back from the WAL."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, STABLE_LEADER, Server, make_cluster
from tests.support.traffic import Writers, leader_of, settled_hashes

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

CAP_BYTES = 320 * 1024**2
_LIMIT = f"resource.setrlimit(resource.RLIMIT_DATA, ({CAP_BYTES}, {CAP_BYTES}))"
LIMITED = (
    sys.executable,
    "-c",
    f"import os, resource, sys; {_LIMIT}; os.execv(sys.argv[1], sys.argv[1:])",
)
"""Command prefix that limits private memory. Mapped files do not count toward the limit."""


def fill(server: Server, count: int, value_bytes: int, name: str = "k") -> None:
    value = b"v" * value_bytes
    with Rpc(server.endpoint, timeout_s=30) as rpc:
        for number in range(count):
            rpc.call(
                "KV", "Put", rpc_pb2.PutRequest(key=b"%s%d" % (name.encode(), number), value=value)
            )


@pytest.mark.parametrize(
    ("entries", "writer_count"), [(50, 1), pytest.param(300, 2, marks=pytest.mark.nightly)]
)
def test_lagging_member_catches_up_from_the_wal_under_load(
    tmp_path: Path, entries: int, writer_count: int
) -> None:
    with make_cluster(
        tmp_path, size=3, extra=("--snapshot-catchup-entries=10", *STABLE_LEADER)
    ) as cluster:
        leader = leader_of(cluster)
        lost = next(server for server in cluster.servers if server is not leader)
        lost.kill()
        fill(leader, entries, 50_000)
        with Writers(cluster, writer_count) as writers:
            lost.start()
            writers.wait_success_after(time.monotonic())
        hashes = settled_hashes(cluster)
        assert len(set(hashes)) == 1, hashes
        assert "sending snapshot" not in "".join(server.log() for server in cluster.servers)


@pytest.mark.parametrize(
    ("entries", "writer_count"), [(50, 1), pytest.param(300, 2, marks=pytest.mark.nightly)]
)
def test_new_member_needs_only_one_snapshot_under_load(
    tmp_path: Path, entries: int, writer_count: int
) -> None:
    with make_cluster(tmp_path, extra=("--snapshot-catchup-entries=10", *STABLE_LEADER)) as cluster:
        (first,) = cluster.servers
        fill(first, entries, 50_000)
        client, peer, http = free_ports(3)
        url = f"http://127.0.0.1:{peer}"
        with Writers(cluster, writer_count) as writers:
            with Rpc(first.endpoint) as rpc:
                rpc.call("Cluster", "MemberAdd", rpc_pb2.MemberAddRequest(peerURLs=[url]))
            joined = Server(
                argv=first.argv,
                name="n2",
                directory=tmp_path,
                client_port=client,
                peer_port=peer,
                http_port=http,
                cluster=f"{first.cluster},n2={url}",
                state="existing",
                extra=first.extra,
            )
            cluster.servers.append(joined)
            joined.start()
            writers.wait_success_after(time.monotonic())
        hashes = settled_hashes(cluster)
        assert len(set(hashes)) == 1, hashes
        assert first.log().count("sending snapshot") == 1


@pytest.mark.slow
def test_a_member_starts_with_a_log_larger_than_its_memory(tmp_path: Path) -> None:
    """The store is not trusted, so the entire log is applied again."""
    with make_cluster(tmp_path, extra=("--snapshot-count=1000000",)) as cluster:
        (server,) = cluster.servers
        fill(server, 800, 1_000_000)
        with Rpc(server.endpoint) as rpc:
            revision = rpc.status().header.revision
        server.kill()
        (server.data_dir / "member" / "db" / "store.mark").unlink()
        server.argv = (*LIMITED, *KVSTORE)
        server.start(wait=False)
        server.wait_ready(90)
        with Rpc(server.endpoint, timeout_s=30) as rpc:
            assert rpc.range("k", "l", count_only=True).count == 800
            assert rpc.status().header.revision == revision
        assert "the store was rebuilt" in server.log()
