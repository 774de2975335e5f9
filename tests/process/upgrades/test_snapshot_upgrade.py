"""Snapshot transfers between this version and the previous release, in both directions."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import LIVE_SNAPSHOT_MIN_BYTES
from tests.support import commits
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]
_VALUE_BYTES = 1024**2


@pytest.mark.parametrize("old_member", ["leader", "new member"])
def test_store_that_is_large_enough_to_stream_reaches_the_other_version(
    tmp_path: Path, old_member: str
) -> None:
    cluster = make_cluster(tmp_path, size=1)
    (leader,) = cluster.servers
    client_port, peer_port, http_port = free_ports(3)
    url = f"http://127.0.0.1:{peer_port}"
    new = Server(
        argv=leader.argv,
        name="new",
        directory=leader.directory,
        client_port=client_port,
        peer_port=peer_port,
        http_port=http_port,
        cluster=f"{leader.cluster},new={url}",
        state="existing",
    )
    values = [os.urandom(_VALUE_BYTES) for _ in range(LIVE_SNAPSHOT_MIN_BYTES // _VALUE_BYTES + 8)]
    with commits.preloaded(commits.PREVIOUS_RELEASE, tmp_path / "old") as old:
        (leader if old_member == "leader" else new).variables = old
        with cluster, Rpc(leader.endpoint) as rpc:
            for number, value in enumerate(values):
                request = rpc_pb2.PutRequest(key=b"k%02d" % number, value=value)
                rpc.call("KV", "Put", request)
            request = rpc_pb2.MemberAddRequest(peerURLs=[url], isLearner=True)
            rpc.call("Cluster", "MemberAdd", request)
            try:
                new.start(wait=False)
                until(lambda: "ready to serve" in new.log(), "the new member serves")
                assert "installed snapshot" in new.log()
                assert "could not send" not in leader.log()
                with Rpc(new.endpoint) as other:
                    for number, value in enumerate(values):
                        request = rpc_pb2.RangeRequest(key=b"k%02d" % number, serializable=True)
                        assert other.call("KV", "Range", request).kvs[0].value == value
            finally:
                new.kill()
