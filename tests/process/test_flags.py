"""Verifies on a real process that each behavior-changing flag takes effect."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore import errors
from kvstore.pb import rpc_pb2
from kvstore.store.peers.limits import FRAME_BYTES_TARGET
from tests.support.rpc import Rpc
from tests.support.servers import STABLE_LEADER, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

MiB = 1024**2


@contextmanager
def server(directory: Path, *flags: str) -> Iterator[Rpc]:
    with make_cluster(directory, extra=flags) as cluster, Rpc(cluster.endpoints) as rpc:
        yield rpc


@pytest.fixture(scope="module")
def rpc(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rpc]:
    """A client of one member with the flags that do not affect each other."""
    flags = (
        "--max-request-bytes=2000",
        "--max-txn-ops=200",
        "--auto-compaction-retention=1s",
        "--watch-progress-notify-interval=200ms",
    )
    with server(tmp_path_factory.mktemp("flags"), *flags) as rpc:
        yield rpc


def assert_rejected(call: Callable[[], object], error: errors.EtcdError) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    assert caught.value.details() == error.message


def txn(rpc: Rpc, operations: int) -> Any:
    request = rpc_pb2.TxnRequest()
    for number in range(operations):
        request.success.add().request_put.key = b"t%d" % number
    return rpc.call("KV", "Txn", request)


def compacted(rpc: Rpc, revision: int) -> bool:
    try:
        rpc.range("k", revision=revision)
    except grpc.RpcError:
        assert_rejected(lambda: rpc.range("k", revision=revision), errors.COMPACTED)
        return True
    return False


def test_request_limits(rpc: Rpc) -> None:
    rpc.put("k", "v" * 1900)
    assert_rejected(lambda: rpc.put("k", "v" * 2100), errors.REQUEST_TOO_LARGE)
    assert txn(rpc, 129).succeeded
    assert_rejected(lambda: txn(rpc, 201), errors.TOO_MANY_OPS)


@pytest.mark.parametrize("size_mib", [5, pytest.param(12, marks=pytest.mark.nightly)])
def test_a_large_request_reaches_every_member(tmp_path: Path, size_mib: int) -> None:
    value = b"v" * (size_mib * MiB)
    assert len(value) > FRAME_BYTES_TARGET
    # On a busy host, storing the value can take longer than the usual election timeout.
    flags = ["--max-request-bytes=16777216", "--election-timeout=5000"]
    with make_cluster(tmp_path, size=3, extra=flags) as cluster:
        with Rpc(cluster.servers[0].endpoint, timeout_s=20) as rpc:
            rpc.put("large", value)
        for member in cluster.servers:
            with Rpc(member.endpoint, timeout_s=20) as rpc:
                assert rpc.get("large") == value


@pytest.mark.parametrize(("given", "shown"), [(0, 2048 * MiB), (-1, -1), (2 * MiB, 2 * MiB)])
def test_quota(tmp_path: Path, given: int, shown: int) -> None:
    with server(tmp_path, f"--quota-backend-bytes={given}") as rpc:
        assert rpc.status().dbSizeQuota == shown

        def fill() -> None:
            # A full store accepts writes until it has measured how much of it is history.
            for number in range(8):
                rpc.put(f"k{number}", bytes(MiB // 2))

        if given > 0:
            assert_rejected(fill, errors.NO_SPACE)
            until(lambda: rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms)
        else:
            fill()


def test_history_older_than_the_retention_is_compacted(rpc: Rpc) -> None:
    first = rpc.put("k", "1").header.revision
    replaced = time.monotonic()
    rpc.put("k", "2")
    until(lambda: compacted(rpc, first))
    assert time.monotonic() - replaced > 1, "compacted too early"
    assert rpc.get("k") == b"2"


def test_idle_watch_receives_progress_notifications(rpc: Rpc) -> None:
    revision = rpc.put("k", "v").header.revision
    create = rpc_pb2.WatchCreateRequest(key=b"quiet", progress_notify=True)
    watch = rpc.channel.stream_stream(
        "/etcdserverpb.Watch/Watch",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=rpc_pb2.WatchResponse.FromString,
    )
    responses = watch(iter([rpc_pb2.WatchRequest(create_request=create)]), timeout=10)
    assert next(responses).created
    for _ in range(2):
        response = next(responses)
        assert (response.header.revision, list(response.events)) == (revision, [])
    responses.cancel()


def test_force_new_cluster_recovers_from_one_of_three_members(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3, extra=STABLE_LEADER) as cluster:
        with Rpc(cluster.servers[0].endpoint) as rpc:
            rpc.put("k", "v")
            rpc.get("k")
        cluster.close()
        alone = replace(cluster.servers[0], extra=("--force-new-cluster",), process=None)
        try:
            alone.start()
            with Rpc(alone.endpoint) as rpc:
                assert rpc.get("k") == b"v"
                rpc.put("k", "w")
                members = rpc.call("Cluster", "MemberList", rpc_pb2.MemberListRequest()).members
                assert [member.name for member in members] == [alone.name]
        finally:
            alone.kill()


@pytest.mark.parametrize("strict", [True, False])
def test_strict_reconfig_check_rejects_a_change_without_quorum(
    tmp_path: Path, strict: bool
) -> None:
    flag = f"--strict-reconfig-check={str(strict).lower()}"
    request = rpc_pb2.MemberAddRequest(peerURLs=["http://127.0.0.1:9"])
    with make_cluster(tmp_path, size=2, extra=[flag]) as cluster:
        cluster.servers[1].kill()
        with Rpc(cluster.servers[0].endpoint) as rpc, pytest.raises(grpc.RpcError) as caught:
            rpc.call("Cluster", "MemberAdd", request)
    # Without the check the change is proposed, but it cannot be committed.
    assert (caught.value.details() == errors.UNHEALTHY.message) is strict
