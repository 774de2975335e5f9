"""Real server processes on loopback: ours or Debian's etcd, started with the same flags."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.builds import environment
from tests.support.quiet import within_s

# KVSTORE_TEST_SERVER=etcd runs the same tests against Debian's etcd: a check of the tests.
KVSTORE = tuple(
    os.environ.get("KVSTORE_TEST_SERVER", f"{sys.executable} -m kvstore.cli.main serve").split()
)
READY = "ready to serve client requests"


_PORTS = range(10_000, 32_000, 4)
"""Below the range that the system takes for outgoing connections: a server that is restarted must
find its port still free. Every fourth, for a member takes the port two above its client port as
well, unless told otherwise."""
_STRETCHES = 8
_taken = itertools.count(random.randrange(len(_PORTS)))


@functools.cache
def _own_ports() -> tuple[Sequence[int], socket.socket | None]:
    """Ports for this process alone: nobody else has the lock, which is the first one of them.

    Test runs stand side by side, and a port is free for everybody until its server listens.
    """
    size = len(_PORTS) // _STRETCHES
    for first in range(0, size * _STRETCHES, size):
        lock = socket.socket()
        try:
            lock.bind(("127.0.0.1", _PORTS[first]))
        except OSError:
            lock.close()
            continue
        return _PORTS[first + 1 : first + size], lock
    return _PORTS, None


def free_ports(count: int) -> list[int]:
    """Ports that were free a moment ago, all different; each comes again as late as possible."""
    ports, _ = _own_ports()
    found: list[int] = []
    while len(found) < count:
        port = ports[next(_taken) % len(ports)]
        with socket.socket() as one, contextlib.suppress(OSError):
            one.bind(("127.0.0.1", port))
            found.append(port)
    return found


@dataclass
class Server:
    """One server process. `argv` is the command; flags are etcd's in both cases."""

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
    """Of the environment, beside ours; read at each start."""
    advertised_peer_port: int | None = None
    """Where the others reach it, if not at its peer port: something stands in front."""
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.client_port}"

    @property
    def http(self) -> str:
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def peer_url(self) -> str:
        """What it advertises to the other members."""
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
        """Starts the process; with `wait`, returns once its client port answers."""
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
                [*self.argv, *flags, *self.extra],
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.directory,
                env=environment(**self.variables),
            )
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self, timeout_s: float = 30.0) -> None:
        """Returns when the member answers that it is healthy; raises with its log otherwise."""
        # Fail before pytest's timeout does, because that would not show the log.
        timeout_s = max(timeout_s, min(within_s(timeout_s), 90.0))
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if not self.running:
                assert self.process is not None
                code = self.process.returncode
                raise RuntimeError(f"{self.name} ended at once ({code}):\n{self.log()[-4000:]}")
            if self.healthy():
                return
            time.sleep(0.05)
        why = f"{self.name} was not healthy in {timeout_s:g} s"
        raise RuntimeError(f"{why}:\n{self.log()[-4000:]}")

    def healthy(self) -> bool:
        import urllib.request

        try:
            with urllib.request.urlopen(f"{self.http}/health", timeout=2) as answer:
                return bool(answer.status == 200)
        except OSError:
            return False

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """kill -9, and waits until the process is gone."""
        if self.running:
            self.signal(signal.SIGKILL)
        self.wait()

    def stop(self, timeout_s: float = 15.0) -> int:
        """SIGTERM; the exit code. Kills a process that does not end in time, and raises."""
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
    """A cluster that is not started yet; use it as a context manager."""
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
