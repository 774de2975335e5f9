"""Tests nginx and haproxy in front of three members, using the configurations in `examples`."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, KvError
from kvstore.pb import rpc_pb2
from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import kill_the_leader
from tests.support.time_limits import until, within_s
from tests.support.tools import require
from tests.unit.frontends.grpc import client as bare

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.process]

EXAMPLES = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}
RELOAD = {"haproxy": signal.SIGUSR2, "nginx": signal.SIGHUP}


def settings(name: str, cluster: Cluster, port: int, directory: Path) -> Path:
    """Writes the example configuration with this cluster's addresses and returns its path."""
    text = (ROOT / "examples" / name).read_text()
    ports = [port, *(server.client_port for server in cluster.servers)]
    for example, ours in zip((2378, 2379, 22379, 32379), ports, strict=True):
        assert f"127.0.0.1:{example}" in text
        text = text.replace(f"127.0.0.1:{example}", f"127.0.0.1:{ours}")
    # Debian's default temporary directories are writable only by root.
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
    path = directory / name
    path.write_text(text.replace("http {", f"http {{ {paths}"))
    return path


@contextmanager
def running(proxy: str, cluster: Cluster, port: int, directory: Path) -> Iterator[int]:
    """Runs the proxy and yields the PID of its master process, which handles signals."""
    path = settings(EXAMPLES[proxy], cluster, port, directory)
    log = directory / f"{proxy}.log"
    alone = f"daemon off; pid {directory}/nginx.pid; error_log {log};"
    flags = {
        "nginx": ["-p", str(directory), "-c", str(path), "-g", alone],
        "haproxy": ["-W", "-f", str(path)],
    }
    with (
        log.open("ab") as out,
        subprocess.Popen([require(proxy), *flags[proxy]], stdout=out, stderr=out) as process,
    ):
        try:
            yield process.pid
        finally:
            process.terminate()


def workers(master: int) -> set[str]:
    return set(Path(f"/proc/{master}/task/{master}/children").read_text().split())


def reload(proxy: str, master: int) -> None:
    """Reloads the proxy and waits for a new worker. Old workers keep serving their streams."""
    before = workers(master)
    os.kill(master, RELOAD[proxy])
    until(lambda: workers(master) - before, f"{proxy} has a new worker")


def writes(client: Client, key: str) -> bool:
    try:
        client.put(key, "x", timeout=2)
    except KvError:
        return False
    return True


@pytest.mark.parametrize("proxy", sorted(EXAMPLES))
def test_streams_survive_reload_and_watches_survive_leader_failover(
    proxy: str, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    with (
        make_cluster(tmp_path, size=3) as cluster,
        running(proxy, cluster, port, tmp_path) as master,
        Client(f"127.0.0.1:{port}") as client,
        grpc.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):
        until(lambda: writes(client, "first"), f"{proxy} serves")
        caller = bare.Client(channel)
        lease = caller.grant(60).ID
        watch, alive = caller.watch_stream(), caller.keep_alive_stream()
        watch.send(bare.create(b"a"))
        assert watch.receive().created

        reload(proxy, master)
        # The existing streams still work without being reopened.
        client.put("a", "1")
        assert watch.receive().events[0].kv.value == b"1"
        alive.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
        assert alive.receive().TTL == 60

        with client.watch("count/", prefix=True) as changes:
            for number in range(20):
                if number == 10:
                    kill_the_leader(cluster)
                until(lambda key=f"count/{number:02}": writes(client, key), "the write succeeds")
            seen: list[bytes] = []
            while len(set(seen)) < 20:
                seen += [event.kv.key for event in changes.get(timeout=within_s(5)).events]
            # A write whose response was lost is applied twice.
            assert seen == sorted(seen)
