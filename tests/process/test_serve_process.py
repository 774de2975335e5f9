"""`kvstore serve` as a process: readiness, serving, shutdown and exit codes."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, KvError
from kvstore.pb import rpc_pb2
from tests.support.ports import free_ports, free_range
from tests.support.rpc import Rpc
from tests.support.servers import READY, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

ROOT = Path(__file__).parents[2]


def kvstore(*argv: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "kvstore.cli.main", *argv],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        stdin=subprocess.DEVNULL,
        text=True,
        cwd=ROOT,
    )


def serve_flags(data_dir: Path, client: int, peer: int, http: int) -> list[str]:
    return [
        "serve",
        f"--data-dir={data_dir}",
        f"--listen-client-urls=http://127.0.0.1:{client}",
        f"--advertise-client-urls=http://127.0.0.1:{client}",
        f"--listen-client-http-urls=http://127.0.0.1:{http}",
        f"--listen-peer-urls=http://127.0.0.1:{peer}",
        f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
    ]


@contextmanager
def server(data_dir: Path, ports: list[int], *flags: str) -> Iterator[subprocess.Popen[str]]:
    process = kvstore(*serve_flags(data_dir, *ports), *flags)
    try:
        assert process.stdout is not None
        for line in process.stdout:
            if READY in line:
                break
        else:
            raise AssertionError("the server exited before it was ready")
        yield process
    finally:
        process.kill()
        process.communicate()


def test_server_serves_stops_and_resumes_with_its_data(tmp_path: Path) -> None:
    ports = free_ports(3)
    for turn in range(2):
        with server(tmp_path, ports) as process:
            with grpc.insecure_channel(f"127.0.0.1:{ports[0]}") as channel:
                put = channel.unary_unary("/etcdserverpb.KV/Put")
                body = put(rpc_pb2.PutRequest(key=b"k").SerializeToString(), timeout=10)
                assert rpc_pb2.PutResponse.FromString(body).header.revision == 2 + turn
            with urllib.request.urlopen(f"http://127.0.0.1:{ports[2]}/readyz") as response:
                assert response.read() == b"ok\n"
            process.send_signal(signal.SIGTERM)
            output, _ = process.communicate(timeout=within_s(15))
        assert process.returncode == 0
        assert json.loads(output.splitlines()[-1])["msg"] == "stopped"


def test_health_passes_only_when_every_port_is_open(tmp_path: Path) -> None:
    """A load balancer sends requests to every port as soon as its probe passes."""
    ports = dict(zip(("consul", "eureka", "zookeeper", "dns"), free_ports(4), strict=True))
    flags = [f"--listen-{api}=127.0.0.1:{port}" for api, port in ports.items()]

    def accepts(port: int) -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    def is_healthy(port: int) -> bool:
        # The port itself opens earlier if the start takes over a second, and responds with 503.
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/health", timeout=within_s(10)):
                return True
        except OSError:
            return False

    with make_cluster(tmp_path, extra=flags) as cluster:
        (server,) = cluster.servers
        server.stop()
        server.start(wait=False)
        # `until` backs off, and would miss a port that opens a few milliseconds late.
        while not is_healthy(server.http_port):
            assert server.running, server.log()
            time.sleep(0.002)
        assert [api for api, port in ports.items() if not accepts(port)] == []


@pytest.mark.parametrize("megabytes", [3, pytest.param(40, marks=pytest.mark.nightly)])
def test_shutdown_is_not_delayed_by_backups_in_progress(tmp_path: Path, megabytes: int) -> None:
    ports = free_ports(3)
    fixed_window = [("grpc.http2.bdp_probe", 0)]
    with (
        server(tmp_path, ports) as process,
        grpc.insecure_channel(f"127.0.0.1:{ports[0]}", fixed_window) as one,
    ):
        put = one.unary_unary("/etcdserverpb.KV/Put")
        for number in range(megabytes):
            value = random.Random(number).randbytes(1_000_000)
            put(rpc_pb2.PutRequest(key=b"%d" % number, value=value).SerializeToString(), timeout=10)
        snapshot = one.unary_stream("/etcdserverpb.Maintenance/Snapshot")
        backups = [snapshot(b"") for _ in range(2)]
        for backup in backups:
            assert next(backup)  # the rest is never read
        began = time.monotonic()
        process.send_signal(signal.SIGTERM)
        output, _ = process.communicate(timeout=within_s(15))
        assert process.returncode == 0, output
        assert "Traceback" not in output, output
        assert time.monotonic() - began < within_s(5)
        for backup in backups:
            with pytest.raises(grpc.RpcError):
                list(backup)


def test_startup_errors_have_exit_codes_and_messages(tmp_path: Path) -> None:
    ports = free_ports(3)
    with server(tmp_path / "a", ports) as running:
        client, peer, http = free_ports(3)
        for directory, these, code, expected in (
            ("b", (ports[0], peer, http), 1, f"{ports[0]}.*in use.*--listen-client-urls"),
            ("b", (client, ports[1], http), 1, f"127.0.0.1:{ports[1]}.*(in use|listens there)"),
            ("b", (client, peer, ports[2]), 1, "--listen-client-http-urls"),
            ("a", (client, peer, http), 3, f"is in use by process {running.pid}"),
        ):
            process = kvstore(*serve_flags(tmp_path / directory, *these))
            output, _ = process.communicate(timeout=within_s(20))
            assert process.returncode == code and re.search(expected, output), output
            assert "Traceback" not in output
        with Rpc(f"127.0.0.1:{ports[0]}") as rpc:
            rpc.put("still", "alive")


def test_local_cluster_starts_and_stops_cleanly(tmp_path: Path) -> None:
    base = free_range(24)
    process = kvstore("local", "--nodes=3", f"--data={tmp_path}", f"--base-port={base}", "--once")
    output, _ = process.communicate(timeout=within_s(40))
    assert process.returncode == 0, output
    assert "3 members are ready" in output
    assert "serving anyway" not in output, "no leader was elected"
    assert output.rstrip().endswith("all stopped")
    for name in ("node1", "node2", "node3"):
        check = kvstore("check", f"--data-dir={tmp_path / name}")
        checked, _ = check.communicate(timeout=20)
        assert (check.returncode, checked.splitlines()[-1]) == (0, "clean")


def test_cluster_on_unix_sockets(tmp_path: Path) -> None:
    """Local members and clients need no port, and a killed member's stale socket is replaced."""
    cluster = ",".join(f"{name}=unix://{tmp_path}/{name}.peer" for name in "ab")

    def member(name: str) -> subprocess.Popen[str]:
        return kvstore(
            "serve",
            f"--name={name}",
            f"--data-dir={tmp_path / name}",
            f"--listen-client-urls=unix://{tmp_path}/{name}.sock",
            f"--advertise-client-urls=unix://{tmp_path}/{name}.sock",
            f"--listen-peer-urls=unix://{tmp_path}/{name}.peer",
            f"--initial-advertise-peer-urls=unix://{tmp_path}/{name}.peer",
            f"--initial-cluster={cluster}",
        )

    def put(name: str, value: str) -> None:
        def succeeds() -> object:
            with suppress(KvError), Client(f"unix://{tmp_path}/{name}.sock") as client:
                return client.put("last", value)
            return None

        until(succeeds, f"{name} accepts a write")

    processes = {name: member(name) for name in "ab"}
    try:
        put("a", "1")
        put("b", "2")
        processes["a"].kill()
        processes["a"].communicate()
        processes["a"] = member("a")
        put("a", "3")
    finally:
        for process in processes.values():
            process.kill()
            process.communicate()


def test_sighup_during_startup_reopens_the_log(tmp_path: Path) -> None:
    log = tmp_path / "log"
    program = (
        "import os, signal, sys; sys.argv[0] = 'kvstore'; import kvstore.cli;"
        "os.kill(os.getpid(), signal.SIGHUP); from kvstore.cli.main import main; main()"
    )
    flags = serve_flags(tmp_path / "m", *free_ports(3))
    process = subprocess.Popen(
        [sys.executable, "-c", program, *flags, f"--log-outputs={log}"], cwd=ROOT
    )
    try:

        def is_ready() -> bool:
            assert process.poll() is None
            return log.exists() and READY in log.read_text()

        until(is_ready, "the server is ready")
        assert "SIGHUP; reopening" in log.read_text()
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
    finally:
        process.kill()
        process.wait()


def test_runs_under_the_systemd_unit_of_the_etcd_package(tmp_path: Path) -> None:
    """Covers Type=notify, configuration through the environment, and logrotate's SIGHUP."""
    client, peer, http = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    log = tmp_path / "etcd.log"
    environ = {
        "DAEMON_ARGS": "",
        "ETCD_NAME": "host",
        "ETCD_DATA_DIR": str(tmp_path / "default"),
        "ETCD_LISTEN_CLIENT_URLS": client,
        "ETCD_ADVERTISE_CLIENT_URLS": client,
        "ETCD_LISTEN_CLIENT_HTTP_URLS": http,
        "ETCD_LISTEN_PEER_URLS": peer,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer,
        "ETCD_LOG_OUTPUTS": str(log),
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
        "WATCHDOG_USEC": "1000000",
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(environ["NOTIFY_SOCKET"])
        manager.settimeout(20)
        process = subprocess.Popen(
            [sys.executable, "-m", "kvstore.cli.main", "serve"],
            cwd=ROOT,
            env={**os.environ, **environ},
        )
        try:
            assert manager.recv(1000) == b"READY=1\nSTATUS=serving clients as host"
            with urllib.request.urlopen(f"{http}/health", timeout=5) as response:
                assert json.load(response)["health"] == "true"
            assert manager.recv(1000) == b"WATCHDOG=1"
            log.rename(tmp_path / "etcd.log.1")
            process.send_signal(signal.SIGHUP)
            until(lambda: log.exists() and "SIGHUP" in log.read_text(), "the log is reopened")
            process.send_signal(signal.SIGTERM)
            while (expected := manager.recv(1000)) == b"WATCHDOG=1":
                pass
            assert expected == b"STOPPING=1\nSTATUS=stopping with exit code 0"
            assert process.wait(20) == 0
        finally:
            process.kill()
            process.wait()
