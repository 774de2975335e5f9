"""A member with the Consul and ZooKeeper APIs, for tests that restore or mirror their data."""

from __future__ import annotations

import base64
import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from kazoo.client import KazooClient

from kvstore.client import Client
from kvstore.server.local import READY_TEXT
from tests.support.servers import Server, free_ports, make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper_apps import kazoo

__all__ = ("ApiMember", "api_member")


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
