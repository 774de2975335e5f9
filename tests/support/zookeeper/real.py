"""Runs a real ZooKeeper server or ensemble on loopback, and locates its command-line client."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.third_party import build, cached_build, started
from tests.support.time_limits import until
from tests.support.tools import require

SMALL_JVM = ("-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""JVM options that favor a quick start. Benchmarks pass their own."""


def classpath() -> str:
    """Returns the class path of the server and of zkCli. The first call downloads them."""

    def make(build_dir: Path) -> None:
        build(build_dir, "mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=lib")

    directory = cached_build("zookeeper", make)
    return os.pathsep.join([str(directory), str(directory / "lib" / "*")])


def zkcli(address: str) -> list[str]:
    """Returns the command that `zkCli.sh -server ADDRESS` runs."""
    main = "org.apache.zookeeper.ZooKeeperMain"
    return [require("java"), *SMALL_JVM, "-cp", classpath(), main, "-server", address]


def four_letter_command(port: int, command: str) -> str:
    """Returns the output of a command such as `srvr`, or "" if the connection fails."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=5) as connection:
            connection.sendall(command.encode())
            return b"".join(iter(lambda: connection.recv(65536), b"")).decode()
    except OSError:
        return ""


@dataclass(frozen=True)
class Ensemble:
    """Running ZooKeeper servers: their client ports and processes, in the same order."""

    ports: Sequence[int]
    processes: Sequence[subprocess.Popen[str]]

    @property
    def hosts(self) -> str:
        """The connection string for clients."""
        return ",".join(f"127.0.0.1:{port}" for port in self.ports)


@contextmanager
def real_zookeeper(
    directory: Path,
    size: int = 1,
    *,
    settings: Mapping[str, object] | None = None,
    jvm_options: Sequence[str] = SMALL_JVM,
) -> Iterator[Ensemble]:
    """Runs `size` servers, with TTL nodes enabled, for the duration of the block.

    `settings` adds to or overrides zoo.cfg. Sessions may last from 2 to 20 times `tickTime`.
    """
    java = [require("java"), *jvm_options, "-cp", classpath()]
    ports = free_ports(3 * size)
    client_ports, quorum_ports, election_ports = ports[::3], ports[1::3], ports[2::3]
    with ExitStack() as stack:
        processes = []
        for number, port in enumerate(client_ports, 1):
            home = directory / f"zookeeper-{number}"
            home.mkdir(parents=True, exist_ok=True)
            config: dict[str, object] = {
                "dataDir": home,
                "clientPortAddress": "127.0.0.1",
                "clientPort": port,
                "tickTime": 2000,
                "initLimit": 30,
                "syncLimit": 10,
                "maxClientCnxns": 0,
                "admin.enableServer": "false",
                "4lw.commands.whitelist": "*",
                "extendedTypesEnabled": "true",
                **(settings or {}),
            }
            if size > 1:
                (home / "myid").write_text(str(number))
                for peer, pair in enumerate(zip(quorum_ports, election_ports, strict=True), 1):
                    config[f"server.{peer}"] = "127.0.0.1:{}:{}".format(*pair)
            (home / "zoo.cfg").write_text("".join(f"{k}={v}\n" for k, v in config.items()))
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            command = [*java, main, str(home / "zoo.cfg")]
            processes.append(stack.enter_context(started(command, home / "server.log")))

        def is_serving() -> bool:
            assert all(p.poll() is None for p in processes), f"ZooKeeper exited; see {directory}"
            return all("Mode: " in four_letter_command(port, "srvr") for port in client_ports)

        until(is_serving, "ZooKeeper serves requests", timeout_s=30)
        yield Ensemble(client_ports, processes)
