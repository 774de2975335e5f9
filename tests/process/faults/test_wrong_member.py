"""A member whose store is wrong, although each of its records is intact, is repaired.

The other members keep accepting writes, whichever of them still run the previous release.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import grpc
import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.tables import REVISIONS
from kvstore.store.storage.lmdb.store import LmdbStore
from tests.support import commits
from tests.support.faults.cluster import EXIT_CORRUPT
from tests.support.faults.corruption import store_file
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, Server, make_cluster
from tests.support.sizes import nightly
from tests.support.time_limits import until
from tests.support.traffic import leader_of, settled_hashes

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture
def old(tmp_path: Path) -> Iterator[dict[str, str]]:
    with commits.preloaded(commits.PREVIOUS_RELEASE, tmp_path / "old") as variables:
        yield variables


def falsify(server: Server) -> None:
    """Changes a value in a stopped member's store, with a valid checksum."""
    with closing(LmdbStore(store_file(server), StateMachine.TABLES)) as store:
        txn = store.write()
        for key, value in list(txn.scan(REVISIONS)):
            txn.put(REVISIONS, key, value.replace(b"right", b"wrong"))
        txn.commit()
        store.sync()


def make_leader(cluster: Cluster, heir: Server) -> None:
    with Rpc(heir.endpoint) as rpc:
        request = rpc_pb2.MoveLeaderRequest(targetID=rpc.range("x").header.member_id)
    with Rpc(leader_of(cluster).endpoint) as rpc:
        rpc.call("Maintenance", "MoveLeader", request)


def is_repaired(server: Server) -> bool:
    """Restarts the member if it has exited, as its supervisor would."""
    if not server.running:
        assert server.stop() == EXIT_CORRUPT
        server.start()
    with suppress(grpc.RpcError), Rpc(server.endpoint) as rpc:
        return [each.value for each in rpc.range("key").kvs] == [b"right"]
    return False


@pytest.mark.parametrize(
    "old_members", ["wrong", "leader other", nightly(""), nightly("wrong other")]
)
def test_a_member_that_differs_is_repaired(
    tmp_path: Path, old: dict[str, str], old_members: str
) -> None:
    cluster = make_cluster(tmp_path, size=3, extra=("--compact-hash-check-time=1s",))
    roles = dict(zip(("leader", "other", "wrong"), cluster.servers, strict=True))
    for role in old_members.split():
        roles[role].variables = old
    with cluster, Rpc(roles["leader"].endpoint) as rpc:
        make_leader(cluster, roles["leader"])
        rpc.put("key", "right")
        settled_hashes(cluster)
        assert roles["wrong"].stop() == 0
        falsify(roles["wrong"])
        roles["wrong"].start()

        until(lambda: is_repaired(roles["wrong"]), "the repair", timeout_s=60)
        assert not rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms
        rpc.put("afterward", "v")
        assert len(set(settled_hashes(cluster))) == 1
        assert "differs from the majority" in roles["leader"].log()
        assert ("raising alarm CORRUPT" in roles["leader"].log()) == ("leader" in old_members)


def test_no_backup_is_made_of_a_store_that_went_back_in_time(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=1) as cluster:
        (server,) = cluster.servers
        with Rpc(server.endpoint) as rpc:
            rpc.put("key", "wrong")
            rpc.hash_kv(0)  # commits the store
            earlier = store_file(server).read_bytes()
            rpc.put("key", "right")
            rpc.hash_kv(0)
            server.signal(signal.SIGSTOP)
            with store_file(server).open("r+b") as file:
                file.write(earlier)
            server.signal(signal.SIGCONT)
        with grpc.insecure_channel(server.endpoint) as channel, pytest.raises(grpc.RpcError):
            list(channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")(b"", timeout=30))
        until(lambda: not server.running, "the exit")
        assert is_repaired(server)
