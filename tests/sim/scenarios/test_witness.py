"""The witness follows the log closely. The damage profile spares what it does not cover."""

from __future__ import annotations

from pathlib import Path

from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import WITNESS_SYNC_S
from kvstore.store.storage.wal.witness import WITNESS_NAME, read_witness
from tests.sim.scenarios.scripted_cluster import directed


def test_witness_is_durable_soon_after_the_last_write() -> None:
    with directed(3) as sim:
        for _ in range(2):
            sim.call(sim.leader, "KV/Put", rpc_pb2.PutRequest(key=b"key"))
            sim.run(WITNESS_SYNC_S + 0.4)
            for member in sim.members:
                (path,) = [at for at, _ in member.disk.names.paths() if at.endswith(WITNESS_NAME)]
                witness = read_witness(member.disk.durable_view(), Path(path).parent)
                assert witness and witness.last_index == sim.leader.raft.last_index
