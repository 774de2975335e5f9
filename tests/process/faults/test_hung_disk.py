"""Hung disks: leadership moves, clients fail over, and the process can still exit."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest

from kvstore import errors
from kvstore.client import Client
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.server.exits import ExitCode
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, Cluster, Server, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.patches,
    pytest.mark.timeout(150),
]

SERVER = (sys.executable, "-m", "tests.process.faults.hanging_server", "serve")


@contextmanager
def cluster_of(directory: Path, size: int, **variables: str) -> Iterator[Cluster]:
    """Starts a cluster whose first member is the leader and can be made to hang."""
    cluster = make_cluster(directory, size=size)
    first = cluster.servers[0]
    first.argv, first.variables = SERVER, {"HANG": str(flag(first)), **variables}
    with cluster:
        with Client(cluster.endpoints) as client:
            client.put("before", "x")
            status = client.status(endpoint=first.endpoint)
            if status.leader != status.header.member_id:
                client.move_leader(status.header.member_id)
        yield cluster


def flag(server: Server) -> Path:
    return server.directory / f"{server.name}.hangs"


def hang(server: Server, what: str = "disk") -> Path:
    path = flag(server).with_suffix(f".hangs.{what}")
    path.touch()
    return path


def put_error(rpc: Rpc, key: str = "more") -> EtcdError | None:
    try:
        rpc.put(key, "x")
    except grpc.RpcError as error:
        return errors.lookup(error.code().value[0], error.details() or "")
    return None


def leader_of(cluster: Cluster, rpc: Rpc) -> Server:
    """Returns the leader according to the member behind `rpc`."""
    found: list[Server] = []

    def look() -> bool:
        leader = rpc.status().leader
        for server in cluster.servers:
            with Rpc(server.endpoint) as other:
                if leader and other.status().header.member_id == leader:
                    found.append(server)
        return bool(found)

    until(look, "a leader")
    return found[0]


def http_get(server: Server, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"{server.http}{path}", timeout=5) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as response:
        return response.code, response.read().decode()


def test_leadership_moves_while_the_leader_disk_hangs(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 3) as cluster, ExitStack() as stack:
        hung = cluster.servers[0]
        one, two = (
            stack.enter_context(Rpc(server.endpoint))
            for server in cluster.servers
            if server is not hung
        )
        rpc = stack.enter_context(Rpc(hung.endpoint))
        assert leader_of(cluster, one) is hung
        hangs = hang(hung)
        began = time.monotonic()
        one.put("via another member", "x")
        until(lambda: leader_of(cluster, one) is not hung, "another member is the leader")
        print(f"new leader after {time.monotonic() - began:.1f} s")
        until(lambda: put_error(rpc) == errors.DISK_STALLED, "the member rejects clients")
        for number in range(20):
            assert put_error(two, f"k{number}") is None
        # The member reports the problem, but stays live because a restart would not help.
        problem = errors.DISK_STALLED.message
        assert list(rpc.status().errors) == [problem]
        assert json.loads(http_get(hung, "/health")[1])["reason"] == problem
        assert http_get(hung, "/livez")[0] == 200
        assert http_get(hung, "/readyz")[0] == 503
        assert "\nkvstore_disk_stalled 1" in http_get(hung, "/metrics")[1]
        assert rpc.get("before", serializable=True) == b"x"
        hangs.unlink()
        until(lambda: put_error(rpc) is None, "the member serves again")
        assert rpc.get("k19") == b"x"
        assert leader_of(cluster, one) is not hung


def test_shutdown_with_a_hung_disk_is_timely_and_loses_nothing(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 1) as cluster:
        [server] = cluster.servers
        with Rpc(server.endpoint) as rpc:
            for number in range(20):
                rpc.put(f"k{number}", "x")
            hang(server)
            with pytest.raises(grpc.RpcError):
                rpc.call("KV", "Put", rpc_pb2.PutRequest(key=b"unknown"), timeout_s=3)
        assert server.stop(timeout_s=25) == ExitCode.DISK_FAILED
        assert "waiting for a WAL write" in server.log()
        server.argv = KVSTORE
        server.start()
        with Rpc(server.endpoint) as rpc:
            assert rpc.range("k", "l", count_only=True).count == 20


def test_blocked_event_loop_terminates_the_process(tmp_path: Path) -> None:
    """Otherwise clients would stay connected to a member that never responds."""
    with cluster_of(tmp_path, 3, MAX_CHECKS="4") as cluster:
        hung, other, _ = cluster.servers
        hang(hung, "loop")
        assert hung.wait(timeout_s=30) == ExitCode.DISK_FAILED
        assert "the event loop is blocked" in hung.log()
        with Rpc(other.endpoint) as rpc:
            until(lambda: put_error(rpc) is None, "the remaining members accept writes")


def test_busy_event_loop_is_not_blamed_on_the_disk(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 1, MAX_CHECKS="1") as cluster:
        [server] = cluster.servers
        hang(server, "busy")
        assert server.wait(timeout_s=30) == ExitCode.FAILED
        assert "because of a long computation" in server.log()
        assert "disk is stalled" not in server.log()


def test_hung_startup_can_be_stopped(tmp_path: Path) -> None:
    [server] = make_cluster(tmp_path, argv=SERVER).servers
    server.variables = {"HANG": str(flag(server)), "MAX_CHECKS": "2"}
    hang(server)
    server.start(wait=False)
    try:
        until(
            lambda: "bootstrapping cluster" in server.log(), "the member starts creating its files"
        )
        assert server.stop() == ExitCode.DISK_FAILED
        assert "shutdown timed out" in server.log()
    finally:
        server.kill()


def test_shutdown_completes_when_log_output_blocks(tmp_path: Path) -> None:
    """Simulates a hung log disk, where the logging thread never returns."""
    [server] = make_cluster(tmp_path).servers
    flags = [
        f"--data-dir={server.data_dir}",
        f"--listen-client-urls=http://127.0.0.1:{server.client_port}",
        f"--advertise-client-urls=http://127.0.0.1:{server.client_port}",
        f"--listen-peer-urls=http://127.0.0.1:{server.peer_port}",
        f"--initial-advertise-peer-urls=http://127.0.0.1:{server.peer_port}",
        f"--initial-cluster=default=http://127.0.0.1:{server.peer_port}",
        f"--listen-metrics-urls=http://127.0.0.1:{server.http_port}",
        "--log-level=debug",
    ]
    process = subprocess.Popen([*server.argv, *flags], stderr=subprocess.PIPE, pipesize=4096)
    try:
        until(server.healthy, "it serves")
        with Rpc(server.endpoint) as rpc:
            rpc.put("k", "x")
        process.send_signal(signal.SIGTERM)
        assert process.wait(within_s(15)) == ExitCode.STOPPED
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
def test_a_disk_that_hangs_during_shutdown_is_reported(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        (server,) = cluster.servers
        assert server.stop() == 0
        server.variables["KVSTORE_FAULTS"] = "store.before_final_sync=sleep:60s"
        server.start()
        server.process.terminate()
        assert server.process.wait(25) == 6
