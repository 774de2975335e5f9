"""A member with the Consul and ZooKeeper APIs, and the commands that restore or mirror data."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Protocol
from uuid import uuid4

from click.testing import CliRunner, Result
from kazoo.client import KazooClient

from kvstore.cli.main import cli
from kvstore.client import Client
from kvstore.server.local import READY_TEXT
from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until, within_s
from tests.support.zookeeper.apps import kazoo

COMMAND = (sys.executable, "-m", "kvstore.cli.main", f"--command-timeout={within_s(0.5)}s")


class Copied(Protocol):
    """The source or destination of a copy."""

    @property
    def endpoints(self) -> str: ...

    @property
    def etcd(self) -> Client: ...


@dataclass
class ApiMember:
    """The member's addresses, and a client for each API."""

    endpoints: str
    consul_address: str
    zookeeper_address: str
    etcd: Client
    zk: KazooClient
    server: Server

    def consul(self, method: str, path: str, body: object = None) -> Any:
        """Returns the parsed response, or None if it is empty or the status is 404."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        url = f"http://{self.consul_address}/v1/{path}"
        try:
            with urllib.request.urlopen(urllib.request.Request(url, data, method=method)) as reply:
                return json.loads(reply.read() or "null")
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 404, error.read()
            return None

    def session(self, **fields: object) -> str:
        """Creates a Consul session."""
        return str(self.consul("PUT", "session/create", {"LockDelay": "1ms", **fields})["ID"])

    def entry(self, key: str) -> tuple[bytes, int, int, str] | None:
        """Returns a Consul key's value, flags, lock index and session."""
        for each in self.consul("GET", f"kv/{key}") or ():
            value = base64.b64decode(each["Value"] or "")
            return value, each["Flags"], each["LockIndex"], each.get("Session", "")
        return None

    def tree(self, path: str) -> dict[str, bytes]:
        """Returns the data of a ZooKeeper subtree, and verifies its child counts."""
        children, stat = self.zk.get_children(path, include_data=True)
        assert stat.numChildren == len(children), path
        nodes = {path: self.zk.get(path)[0]}
        for name in children:
            nodes |= self.tree(f"{path.rstrip('/')}/{name}")
        return nodes


@contextmanager
def api_member(*flags: str, sources: Path | None = None) -> Iterator[ApiMember]:
    """Runs a member for the duration of the block. `sources` selects an earlier version."""
    consul, zookeeper = (f"127.0.0.1:{port}" for port in free_ports(2))
    listeners = (f"--listen-consul={consul}", f"--listen-zookeeper={zookeeper}")
    with TemporaryDirectory() as directory:
        cluster = make_cluster(Path(directory), extra=(*listeners, *flags))
        cluster.servers[0].variables = {"PYTHONPATH": str(sources)} if sources else {}
        with cluster, kazoo(zookeeper) as zk, Client(cluster.endpoints, timeout=60) as etcd:
            until(lambda: READY_TEXT.decode() in cluster.servers[0].log(), "all listeners are open")
            yield ApiMember(cluster.endpoints, consul, zookeeper, etcd, zk, cluster.servers[0])


class Backup:
    """Saves a member's backup and restores from it."""

    def __init__(self, member: Copied, directory: Path) -> None:
        self._flags = [f"--endpoints={member.endpoints}", "--command-timeout=60s"]
        self._file = str(directory / "backup.db")

    def save(self) -> None:
        assert self.run("save").exit_code == 0

    def run(self, command: str, *flags: str) -> Result:
        return CliRunner().invoke(cli, [*self._flags, "snapshot", command, self._file, *flags])

    def restore(self, *flags: str) -> dict[str, str]:
        """Returns the action and reason by key."""
        result = self.run("restore-prefix", *flags)
        assert result.exit_code == 0, (result.output, result.exception)
        lines = (line.split(maxsplit=2) for line in result.stdout.splitlines()[:-1])
        return {key: " ".join((action, *reason)) for action, key, *reason in lines}


@contextmanager
def mirroring(
    source: Copied,
    target: Copied,
    log: Path,
    prefix: str = "",
    renamed: str | None = None,
    revision: int = 0,
) -> Iterator[Callable[[], None]]:
    """Yields a function that waits until the mirror has caught up."""
    renamed = prefix if renamed is None else renamed
    command = [*COMMAND, f"--endpoints={source.endpoints}", "make-mirror", target.endpoints]
    command += [f"--prefix={prefix}", f"--dest-prefix={renamed}", f"--rev={revision}"]

    def caught_up() -> None:
        token = uuid4().hex.encode()
        source.etcd.put(f"{prefix}~marker", token)

        def arrived() -> bool:
            assert process.poll() is None, log.read_text()
            return (kv := target.etcd.get(f"{renamed}~marker")) and kv.value.endswith(token)

        until(arrived, "the mirror has caught up")

    with log.open("w") as output, subprocess.Popen(command, cwd=ROOT, stderr=output) as process:
        try:
            caught_up()
            yield caught_up
        finally:
            process.kill()
