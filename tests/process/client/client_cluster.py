"""Loopback servers for the client tests: kvstore, or any server that accepts etcd's flags.

KVSTORE_TEST_SERVER selects the server command; `etcd` verifies that the client also works with
etcd. The client's TLS and token tests always run against etcd.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.servers import KVSTORE
from tests.support.time_limits import until
from tests.support.tools import require

SERVER = list(KVSTORE)
ETCD = ["etcd"]
CLIENT_PYTHON = os.environ.get("KVSTORE_TEST_CLIENT_PYTHON", sys.executable)
"""The interpreter for the fork and restart tests' clients, which may have older dependencies."""
HEARTBEAT_MS, ELECTION_MS = 50, 500
"""Timing of a single-member cluster, which allows short leases. Larger clusters use etcd's
defaults, so that a brief host stall does not cost them their leader."""
START_S = 20.0


class Server:
    """A member that can be killed, suspended and restarted on the same data."""

    def __init__(self, name: str, directory: Path, client_port: int, argv: list[str]) -> None:
        self.name = name
        self.endpoint = f"127.0.0.1:{client_port}"
        self._log = directory / f"{name}.log"
        self._argv = argv
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._argv,
                stdout=log,
                stderr=log,
                env=environment(),
            )

    def kill(self) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def freeze(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def log_tail(self) -> str:
        return self._log.read_text(errors="replace")[-2000:]


class Cluster:
    """The members of a cluster."""

    def __init__(
        self,
        directory: Path,
        members: int,
        *flags: str,
        scheme: str = "http",
        server: list[str] = SERVER,
    ) -> None:
        require(server[0])
        ports = free_ports(2 * members)
        peers = {f"m{i}": f"http://127.0.0.1:{ports[2 * i]}" for i in range(members)}
        clients = [ports[2 * i + 1] for i in range(members)]
        pace = (f"--heartbeat-interval={HEARTBEAT_MS}", f"--election-timeout={ELECTION_MS}")
        self.servers = []
        for (name, peer_url), port in zip(peers.items(), clients, strict=True):
            client_url = f"{scheme}://127.0.0.1:{port}"
            argv = [
                *server,
                f"--name={name}",
                f"--data-dir={directory / name}",
                f"--listen-peer-urls={peer_url}",
                f"--initial-advertise-peer-urls={peer_url}",
                f"--listen-client-urls={client_url}",
                f"--advertise-client-urls={client_url}",
                "--initial-cluster=" + ",".join(f"{n}={u}" for n, u in peers.items()),
                f"--initial-cluster-token={directory.name}",
                *(pace if members == 1 else ()),
                # Allow adding members before all peers have been connected for five seconds.
                "--strict-reconfig-check=false",
                *flags,
            ]
            self.servers.append(Server(name, directory, port, argv))

    @property
    def endpoints(self) -> list[str]:
        return [each.endpoint for each in self.servers]

    def start(self) -> None:
        for each in self.servers:
            each.start()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Waits until every member serves linearizable reads."""
        with Client(self.endpoints, timeout=2.0) as client:
            for each in self.servers:

                def is_healthy(each: Server = each) -> bool:
                    return client.health(each.endpoint, timeout=1.0).healthy

                try:
                    until(is_healthy, f"{each.name} is healthy", START_S)
                except AssertionError as error:
                    raise AssertionError(each.log_tail()) from error

    def stop(self) -> None:
        for each in self.servers:
            each.kill()

    def client(self) -> Client:
        """Returns a client for all members that connects to the first one first."""
        return Client(self.endpoints, shuffle=False)

    def leader(self) -> Server:
        """Waits for a leader and returns it. All members must be running."""
        found: list[Server] = []

        def look() -> bool:
            for each in self.servers:
                status = client.status(endpoint=each.endpoint)
                if status.leader == status.header.member_id:
                    found.append(each)
            return bool(found)

        with self.client() as client:
            until(look, "there is a leader")
        return found[0]


def cluster_fixture(
    members: int, *flags: str, server: list[str] = SERVER
) -> Callable[..., Iterator[Cluster]]:
    """Returns a module-scoped fixture that provides a running cluster."""

    @pytest.fixture(scope="module", name="cluster")
    def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
        running = Cluster(tmp_path_factory.mktemp("cluster"), members, *flags, server=server)
        try:
            running.start()
            yield running
        finally:
            running.stop()

    return cluster
