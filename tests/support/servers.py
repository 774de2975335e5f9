"""Server processes on loopback: kvstore or Debian's etcd, started with the same flags."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support import token_kinds
from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.time_limits import within_s

# KVSTORE_TEST_SERVER=etcd runs the tests against Debian's etcd, to validate the tests themselves.
KVSTORE = tuple(
    os.environ.get("KVSTORE_TEST_SERVER", f"{sys.executable} -m kvstore.cli.main serve").split()
)
READY = "ready to serve client requests"
STABLE_LEADER = ("--election-timeout=3000",)
"""Flags with which a stall of a second or two causes no election. Leases last at least 5 s."""
_HEALTH_REQUEST = b"GET /health HTTP/1.1\r\nHost: 127.0.0.1:%d\r\nConnection: close\r\n\r\n"


@dataclass
class Server:
    """A server process. `argv` is the command, which must accept etcd's flags."""

    argv: tuple[str, ...]
    name: str
    directory: Path
    client_port: int
    peer_port: int
    http_port: int
    cluster: str
    state: str = "new"
    extra: tuple[str, ...] = ()
    variables: dict[str, str] = field(default_factory=dict)
    """Additional environment variables, read at each start."""
    advertised_peer_port: int | None = None
    """The port that peers connect to if a proxy is in front of the peer port."""
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.client_port}"

    @property
    def http(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def peer_url(self) -> str:
        """The advertised peer URL."""
        return f"http://127.0.0.1:{self.advertised_peer_port or self.peer_port}"

    @property
    def data_dir(self) -> Path:
        return self.directory / f"{self.name}.data"

    @property
    def log_path(self) -> Path:
        return self.directory / f"{self.name}.log"

    def log(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self, *, wait: bool = True) -> Server:
        """Starts the process. With `wait`, returns once the member is healthy."""
        assert not self.running
        self.directory.mkdir(parents=True, exist_ok=True)
        flags = [
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls=http://127.0.0.1:{self.client_port}",
            f"--advertise-client-urls=http://127.0.0.1:{self.client_port}",
            f"--listen-peer-urls=http://127.0.0.1:{self.peer_port}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={self.cluster}",
            f"--initial-cluster-state={self.state}",
            f"--listen-metrics-urls=http://127.0.0.1:{self.http_port}",
        ]
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.argv, *flags, *token_kinds.flags(), *self.extra],
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.directory,
                env=environment(**self.variables),
            )
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self, timeout_s: float = 30.0) -> None:
        """Waits until the member reports healthy. On failure, raises an error with its log."""
        # Fail before pytest's timeout does, because that would not show the log.
        timeout_s = max(timeout_s, min(within_s(timeout_s), 90.0))
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if not self.running:
                assert self.process is not None
                code = self.process.returncode
                raise RuntimeError(
                    f"{self.name} exited during startup ({code}):\n{self.log()[-4000:]}"
                )
            if self.healthy():
                return
            time.sleep(0.05)
        why = f"{self.name} was not healthy within {timeout_s:g} s"
        raise RuntimeError(f"{why}:\n{self.log()[-4000:]}")

    def healthy(self) -> bool:
        """Returns whether /health responds with 200. With urllib, polling costs far more CPU."""
        address = "127.0.0.1", self.http_port
        try:
            with socket.socket() as connection, connection.makefile("rb") as response:
                connection.settimeout(2)
                connection.connect(address)
                connection.sendall(_HEALTH_REQUEST % self.http_port)
                return response.readline().startswith(b"HTTP/1.1 200 ")
        except OSError:
            return False

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        if self.running:
            self.signal(signal.SIGKILL)
        self.wait()

    def stop(self, timeout_s: float = 15.0) -> int:
        """Sends SIGTERM and returns the exit code. On timeout, kills the process and raises."""
        if self.running:
            self.signal(signal.SIGTERM)
        return self.wait(timeout_s)

    def wait(self, timeout_s: float = 15.0) -> int:
        assert self.process is not None
        try:
            return self.process.wait(within_s(timeout_s))
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise


@dataclass
class Cluster:
    """Several servers that form one cluster."""

    servers: list[Server]

    @property
    def endpoints(self) -> str:
        return ",".join(server.endpoint for server in self.servers)

    def __enter__(self) -> Cluster:
        try:
            for server in self.servers:
                server.start(wait=False)
            for server in self.servers:
                server.wait_ready()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for server in self.servers:
            if server.running:
                server.kill()


def make_cluster(
    directory: Path, *, size: int = 1, argv: Sequence[str] = KVSTORE, extra: Sequence[str] = ()
) -> Cluster:
    """Returns a cluster that starts when it is used as a context manager."""
    ports = free_ports(3 * size)
    names = [f"n{i + 1}" for i in range(size)]
    peers = [f"{name}=http://127.0.0.1:{ports[3 * i + 1]}" for i, name in enumerate(names)]
    return Cluster(
        [
            Server(
                argv=tuple(argv),
                name=name,
                directory=directory,
                client_port=ports[3 * i],
                peer_port=ports[3 * i + 1],
                http_port=ports[3 * i + 2],
                cluster=",".join(peers),
                extra=tuple(extra),
            )
            for i, name in enumerate(names)
        ]
    )
