"""Tests for terminating connections that policy now denies."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys

import pytest

from kvstore.extensions.mesh.agent.envoy import terminator as terminator_module
from kvstore.extensions.mesh.agent.envoy.admin import AdminError
from kvstore.extensions.mesh.agent.envoy.terminator import (
    ConnectionAddresses,
    ConnectionTerminator,
    reset_connections,
)
from kvstore.extensions.mesh.policy.reauthorization import ActiveRules, OpenStream
from tests.support.event_loops import on_loop

SERVER = """
import socket
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
first, second = (server.accept()[0] for _ in range(2))
print("both are here", flush=True)
try:
    print(first.recv(10), flush=True)
except OSError as error:
    print(type(error).__name__, flush=True)
second.sendall(second.recv(10))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="pidfd_getfd requires Linux")
def test_one_connection_of_a_child_is_reset() -> None:
    with subprocess.Popen([sys.executable, "-c", SERVER], stdout=subprocess.PIPE) as child:
        assert child.stdout
        port = int(child.stdout.readline())
        address = ("127.0.0.1", port)
        with (
            socket.create_connection(address) as first,
            socket.create_connection(address) as second,
        ):
            ends = ConnectionAddresses(f"127.0.0.1:{port}", f"127.0.0.1:{first.getsockname()[1]}")
            assert child.stdout.readline()
            gone = ConnectionAddresses(f"127.0.0.1:{port}", "127.0.0.1:1")
            try:
                assert reset_connections(child.pid, {ends, gone}) == {ends}
            except PermissionError:
                child.kill()
                pytest.skip("pidfd_getfd is not permitted here")
            assert child.stdout.readline()
            with pytest.raises(ConnectionResetError):
                first.recv(10)
            second.sendall(b"ping")
            assert second.recv(10) == b"ping"
    assert reset_connections(child.pid, {ends}) == set()


def connection(caller: str, port: int) -> OpenStream:
    return OpenStream("inbound|8080", "10.0.0.5:18080", f"10.0.0.7:{port}", caller, method="GET")


class Admin:
    """A fake admin API whose policy denies `order`."""

    def __init__(self) -> None:
        self.fails = 1

    async def authorization_rules(self) -> ActiveRules:
        self.fails -= 1
        if self.fails == 0:
            raise AdminError("envoy is not responding")
        policy = {
            "permissions": [{"any": True}],
            "principals": [{"authenticated": {"principal_name": {"exact": "order"}}}],
        }
        return ActiveRules({"inbound|8080": [{"action": "DENY", "policies": {"a": policy}}]}, {})


@on_loop
async def test_reported_connections_are_reauthorized(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[tuple[int, set[str]]] = []
    renewed: list[bool] = []
    problem: list[OSError] = []

    def end(pid: int, targets: set[ConnectionAddresses]) -> set[ConnectionAddresses]:
        if problem:
            raise problem.pop()
        ended.append((pid, {each.far for each in targets}))
        return targets

    async def renew() -> None:
        renewed.append(True)

    async def report(*found: tuple[str, int, int]) -> None:
        for caller, port, pid in found:
            terminator.add(connection(caller, port), pid)
        await asyncio.sleep(0.1)

    monkeypatch.setattr(terminator_module, "reset_connections", end)
    monkeypatch.setattr("kvstore.extensions.mesh.agent.envoy.terminator.REPORTS_S", 0.0)
    terminator = ConnectionTerminator("payment", Admin(), renew)  # type: ignore[arg-type]
    task = asyncio.create_task(terminator.run())
    await report(("order", 1, 7))
    assert ended == [], "without the policies, nothing is reset until the next report"
    await report(("order", 1, 7), ("order", 2, 7), ("cart", 3, 7))
    assert ended == [(7, {"10.0.0.7:1", "10.0.0.7:2"})]
    await report(("cart", 3, 7))
    problem.append(ProcessLookupError())
    await report(("order", 1, 7))
    assert (len(ended), renewed) == (1, [])
    problem.append(PermissionError(1, "Operation not permitted"))
    await report(("order", 1, 7))
    assert (len(ended), renewed) == (1, [True])
    task.cancel()
