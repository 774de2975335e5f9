"""Disks that neither work nor fail: the others lead, clients turn to them, and the process ends."""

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
from kvstore.errors import EtcdError
from kvstore.server.exits import ExitCode
from tests.support.quiet import until, within_s
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, Server, make_cluster

pytestmark = [pytest.mark.process, pytest.mark.patches, pytest.mark.timeout(150)]

SERVER = (sys.executable, str(Path(__file__).with_name("hanging_server.py")), "serve")


@contextmanager
def cluster_of(directory: Path, size: int, **variables: str) -> Iterator[Cluster]:
    cluster = make_cluster(directory, size=size, argv=SERVER)
    for server in cluster.servers:
        server.variables = {"HANG": str(flag(server)), **variables}
    with cluster:
        yield cluster


def flag(server: Server) -> Path:
    return server.directory / f"{server.name}.hangs"


def hang(server: Server, what: str = "disk") -> Path:
    path = flag(server).with_suffix(f".hangs.{what}")
    path.touch()
    return path


def refusal(rpc: Rpc, key: str = "more") -> EtcdError | None:
    try:
        rpc.put(key, "x")
    except grpc.RpcError as error:
        return errors.lookup(error.code().value[0], error.details() or "")
    return None


def leader_of(cluster: Cluster, rpc: Rpc) -> Server:
    """Whom this member follows."""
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


def page(server: Server, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"{server.http}{path}", timeout=5) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as answer:
        return answer.code, answer.read().decode()


def test_the_others_lead_while_the_disk_of_the_leader_hangs(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 3) as cluster, ExitStack() as stack:
        with Rpc(cluster.servers[0].endpoint) as any_member:
            any_member.put("before", "x")
            hung = leader_of(cluster, any_member)
        one, two = (
            stack.enter_context(Rpc(server.endpoint))
            for server in cluster.servers
            if server is not hung
        )
        rpc = stack.enter_context(Rpc(hung.endpoint))
        hangs = hang(hung)
        began = time.monotonic()
        one.put("at the others", "x")
        until(lambda: leader_of(cluster, one) is not hung, "somebody else leads")
        print(f"another leads after {time.monotonic() - began:.1f} s")
        until(lambda: refusal(rpc) == errors.DISK_HANGS, "its clients are sent away")
        for number in range(20):
            assert refusal(two, f"k{number}") is None
        # Whoever looks is told; nobody gains by a restart.
        problem = errors.DISK_HANGS.message
        assert list(rpc.status().errors) == [problem]
        assert json.loads(page(hung, "/health")[1])["reason"] == problem
        assert page(hung, "/livez")[0] == 200
        assert page(hung, "/readyz")[0] == 503
        assert "\nkvstore_disk_hangs 1" in page(hung, "/metrics")[1]
        assert rpc.get("before", serializable=True) == b"x"
        hangs.unlink()
        until(lambda: refusal(rpc) is None, "it takes part again")
        assert rpc.get("k19") == b"x"
        assert leader_of(cluster, one) is not hung


def test_it_ends_in_time_and_loses_nothing(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 1) as cluster:
        [server] = cluster.servers
        with Rpc(server.endpoint, timeout_s=2) as rpc:
            for number in range(20):
                rpc.put(f"k{number}", "x")
            hangs = hang(server)
            with pytest.raises(grpc.RpcError):
                rpc.put("unknown", "x")
            assert server.stop(timeout_s=25) == ExitCode.DISK_FAILED
            assert "waiting for a WAL write" in server.log()
            hangs.unlink()
            server.start()
            assert rpc.range("k", "l", count_only=True).count == 20


def test_a_loop_that_the_disk_holds_ends_the_process(tmp_path: Path) -> None:
    """Its clients would stay connected to somebody who never answers."""
    with cluster_of(tmp_path, 3, PATIENCE="4") as cluster:
        with Rpc(cluster.servers[0].endpoint) as rpc:
            rpc.put("before", "x")
            hung = leader_of(cluster, rpc)
        hang(hung, "loop")
        assert hung.wait(timeout_s=30) == ExitCode.DISK_FAILED
        assert "the event loop is blocked" in hung.log()
        other = next(server for server in cluster.servers if server is not hung)
        with Rpc(other.endpoint) as rpc:
            until(lambda: refusal(rpc) is None, "the others go on")


def test_a_start_that_hangs_can_be_stopped(tmp_path: Path) -> None:
    [server] = make_cluster(tmp_path, argv=SERVER).servers
    server.variables = {"HANG": str(flag(server)), "PATIENCE": "2"}
    hang(server)
    server.start(wait=False)
    try:
        until(lambda: "new cluster" in server.log(), "it makes its files")
        assert server.stop() == ExitCode.DISK_FAILED
        assert "shutdown timed out" in server.log()
    finally:
        server.kill()


def test_it_ends_though_nobody_takes_its_log(tmp_path: Path) -> None:
    """As where the log's own disk hangs: the thread that writes it never comes back."""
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
