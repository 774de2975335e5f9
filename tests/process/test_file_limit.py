"""Idle client connections cannot exhaust the file descriptors that a member needs."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.storage.limits import SEGMENT_BYTES
from tests.support.builds import environment
from tests.support.faults.attacks import open_files
from tests.support.ports import free_ports
from tests.support.preloading import preloaded
from tests.support.rpc import Rpc
from tests.support.servers import Server
from tests.support.sizes import nightly
from tests.support.time_limits import until, within_s
from tests.unit.frontends.grpc.client import op_put

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"


def limited(files: int, segment_bytes: int = SEGMENT_BYTES) -> tuple[str, ...]:
    """Returns a server command with the given open file limit and WAL segment size."""
    code = f"""
import dataclasses, resource
from kvstore.cli.main import main
from kvstore.server import daemon
resource.setrlimit(resource.RLIMIT_NOFILE, ({files}, {files}))
member = daemon.Member
daemon.Member = lambda config, *args, **more: member(
    dataclasses.replace(config, wal_segment_bytes={segment_bytes}), *args, **more
)
main()
"""
    return (*preloaded.python(code), "serve")


@contextlib.contextmanager
def idle(port: int, count: int) -> Iterator[list[socket.socket]]:
    """Opens idle connections from distinct addresses."""
    with contextlib.ExitStack() as opened:
        clients = []
        for number in range(count):
            own = f"127.0.1.{number + 1}", 0
            each = socket.create_connection(("127.0.0.1", port), 10, source_address=own)
            opened.enter_context(each)
            with contextlib.suppress(ConnectionError):
                each.sendall(HELLO)
            clients.append(each)
        yield clients


def is_served(client: socket.socket) -> bool:
    """Returns whether the client port responds to the connection instead of closing it."""
    try:
        return bool(client.recv(1))
    except ConnectionError:
        return False


def health(server: Server) -> dict[str, str]:
    with urllib.request.urlopen(f"{server.http}/health", timeout=within_s(5)) as response:
        found: dict[str, str] = json.load(response)
        return found


@pytest.mark.parametrize(
    "segment_bytes", [pytest.param(2 << 20, marks=pytest.mark.patches), nightly(SEGMENT_BYTES)]
)
def test_idle_clients_leave_file_descriptors_for_the_wal(
    tmp_path: Path, segment_bytes: int
) -> None:
    client, peer, http, dns, consul = free_ports(5)
    listeners = {"dns": dns, "consul": consul}
    server = Server(
        argv=limited(150, segment_bytes), name="n1", directory=tmp_path, client_port=client,
        peer_port=peer, http_port=http, cluster=f"n1=http://127.0.0.1:{peer}",
        extra=tuple(f"--listen-{name}=127.0.0.1:{port}" for name, port in listeners.items()),
    )  # fmt: skip
    try:
        server.start()
        assert "open file limit is only 150" in server.log()
        assert health(server) == {"health": "true", "reason": ""}
        files = open_files(server)
        with contextlib.ExitStack() as opened:
            rpc = opened.enter_context(Rpc(server.endpoint, timeout_s=30))
            rpc.call("KV", "Put", rpc_pb2.PutRequest(key=b"k"))  # establish the connection
            served = sum(map(is_served, opened.enter_context(idle(client, 150))))
            for port in (dns, consul, peer):
                opened.enter_context(idle(port, 150))
            assert 20 < served < 100
            status = health(server)
            assert status["health"] == "true"
            assert "TOO MANY OPEN FILES" in status["reason"]
            # Write more than one WAL segment. The branch that is not taken keeps the store small.
            padding = op_put(b"never", bytes(1_000_000))
            for _ in range(segment_bytes // 1_000_000 + 3):
                rpc.call("KV", "Txn", rpc_pb2.TxnRequest(success=[op_put(b"k")], failure=[padding]))
            assert len(list((server.data_dir / "member/wal").glob("*.wal"))) > 1
            assert server.running
        warnings = [line for line in server.log().splitlines() if "too many open files" in line]
        assert 1 <= len(warnings) <= 4, "logged once per listener type, not per connection"
        until(lambda: open_files(server) <= files + 5, "the connections are closed")
        with idle(client, 10) as clients:
            assert all(map(is_served, clients))
        assert health(server)["reason"] == ""
    finally:
        server.kill()


def test_member_does_not_start_with_too_low_a_file_limit(tmp_path: Path) -> None:
    done = subprocess.run(
        [*limited(40), f"--data-dir={tmp_path / 'data'}"],
        capture_output=True, text=True, env=environment(), timeout=within_s(20),
    )  # fmt: skip
    assert done.returncode == 2, done.stderr
    assert "limit is 40, but a member needs at least 64" in done.stderr
    assert not (tmp_path / "data").exists()
