"""Tests the CoreDNS etcd plugin against a three-member cluster with a leader failover."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import pytest

from kvstore.client import Client
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import build_go, kill_the_leader
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]

SETTINGS = """\
shop.test:{port} {{
    bind 127.0.0.1
    errors
    etcd {{
        endpoint {endpoints}
    }}
}}
"""


@contextmanager
def coredns(cluster: Cluster, directory: Path) -> Iterator[int]:
    """Runs CoreDNS and yields its port. Builds the binary with Go if it is not on PATH."""
    binary = shutil.which("coredns") or build_go("coredns", directory)
    (port,) = free_ports(1)
    endpoints = " ".join(f"http://{server.endpoint}" for server in cluster.servers)
    settings = directory / "Corefile"
    settings.write_text(SETTINGS.format(port=port, endpoints=endpoints))
    with (
        (directory / "coredns.log").open("wb") as log,
        subprocess.Popen([binary, "-conf", str(settings)], stdout=log, stderr=log) as process,
    ):
        try:
            yield port
        finally:
            process.kill()


def resolve(port: int, name: str, kind: str) -> set[str]:
    """Returns the data of the records in the answer section, or an empty set if the query fails."""
    query = dns.message.make_query(name, kind)
    try:
        response = dns.query.udp(query, "127.0.0.1", port=port, timeout=5)
    except OSError, dns.exception.Timeout:
        return set()
    return {str(record) for records in response.answer for record in records}


def test_coredns(tmp_path: Path) -> None:
    def put(name: str, host: str, lease: int = 0) -> None:
        value = json.dumps({"host": host, "port": 8080})
        client.put(f"/skydns/test/shop/web/{name}", value, lease=lease, timeout=20)

    def addresses() -> set[str]:
        return resolve(port, "web.shop.test", "A")

    with (
        make_cluster(tmp_path, size=3) as cluster,
        Client(cluster.endpoints) as client,
        coredns(cluster, tmp_path) as port,
    ):
        put("a", "10.0.0.1")
        lease = client.lease(60)
        put("b", "10.0.0.2", lease.id)
        until(lambda: addresses() == {"10.0.0.1", "10.0.0.2"}, "both records resolve")
        assert resolve(port, "a.web.shop.test", "SRV") == {"10 100 8080 a.web.shop.test."}

        kill_the_leader(cluster)
        put("c", "10.0.0.3")
        until(lambda: addresses() == {"10.0.0.1", "10.0.0.2", "10.0.0.3"}, "three records resolve")
        lease.revoke()
        until(lambda: addresses() == {"10.0.0.1", "10.0.0.3"}, "the leased record is removed")
