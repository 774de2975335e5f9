"""Three members under a mixed load, with compaction, backups and restarts, for 90 minutes.

KVSTORE_SOAK_MINUTES overrides the duration. `soak.svg` and `samples.txt` are written to the nightly
run's directory, or to build/soak. A restart would hide a leak, so only the third member restarts.
The first is the leader, except during some of those restarts, and the second is a follower.

The members use TLS and authentication. The load has puts, reads, leases, watches, logins,
registrations, DNS and xDS requests, and Consul's and ZooKeeper's sessions. The third member
restarts eight times.

The test samples the heap, allocated objects, file descriptors, disk use, WAL segments and p99
latency. It fails if the lower quartile of one of them grows from the second quarter of the run to
the last and has not leveled off. The restarted member's memory is compared at equal ages instead.
Two more runs of 20 minutes leak ten small objects per second, one in the leader and one in the
followers, and both leaks must be detected.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import Client, KvError
from tests.sim.campaigns import counts
from tests.soak.load import Credentials, Load, Ports
from tests.soak.trends import Tolerance, grows, levels, plot
from tests.support.builds import ROOT
from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.ports import free_ports
from tests.support.servers import Cluster, Server, make_cluster
from tests.support.third_party import leads
from tests.support.time_limits import until

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.timeout(0)]

MINUTES = float(os.environ.get("KVSTORE_SOAK_MINUTES", "90"))
LEAK_MINUTES = 20
SAMPLES = 240
RESTARTS = 8
FAILED_SHARE_MAX = 0.02
"""Requests that are sent to one member fail while it restarts. The share is for 90 minutes."""
MEMORY, DESCRIPTORS, LATENCY = "heap, MiB", "descriptors", "p99 latency, ms"
DISK, WAL, OBJECTS = "disk without the WAL, MiB", "WAL, segments", "allocated objects"
TOLERANCES = {
    MEMORY: Tolerance(3, 0.03),
    OBJECTS: Tolerance(3000, 0),
    DESCRIPTORS: Tolerance(5, 0.1),
    DISK: Tolerance(32, 0.1),
    # The WAL gains and loses whole segments. If it were never trimmed, it would gain several.
    WAL: Tolerance(1, 0),
    LATENCY: Tolerance(5, 0.5),
}


def disk_mib(directory: Path) -> float:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            if name.endswith(".wal"):
                continue
            with suppress(FileNotFoundError):
                total += os.stat(f"{parent}/{name}").st_blocks * 512
    return total / 2**20


def usage(server: Server) -> dict[str, float]:
    """Measures a member. Memory excludes the mapped store, which the kernel can evict."""
    process = Path(f"/proc/{server.process.pid}")
    heap_kib = re.search(r"RssAnon:\s+(\d+)", (process / "status").read_text())
    return {
        MEMORY: int(heap_kib[1]) / 1024,
        OBJECTS: int((server.directory / f"{server.name}.objects").read_text()),
        DESCRIPTORS: len(os.listdir(process / "fd")),
        DISK: disk_mib(server.data_dir),
        WAL: len(list(server.data_dir.glob("member/wal/*.wal"))),
    }


def make_leader(server: Server, client: Client) -> None:
    def is_leader() -> bool:
        with suppress(KvError):
            if not leads(server):
                client.move_leader(client.status(endpoint=server.endpoint).header.member_id)
        return leads(server)

    until(is_leader, f"{server.name} leads", 60)


def restart(cluster: Cluster, client: Client, number: int) -> str:
    """Restarts a follower or a leader, gracefully or with SIGKILL. Returns its name."""
    server = cluster.servers[2]
    if number % 2:
        make_leader(server, client)
    if number % 4 < 2:
        assert server.stop() == 0
    else:
        server.kill()
    server.start()
    make_leader(cluster.servers[0], client)
    return server.name


def run(
    cluster: Cluster, client: Client, load: Load, panels: dict, minutes: float
) -> dict[str, list[float]]:
    """Adds samples to `panels`. Returns the minutes at which each member restarted."""
    restarts = defaultdict(list)
    started = time.monotonic()
    for sample in range(1, SAMPLES + 1):
        time.sleep(max(0, started + 60 * minutes * sample / SAMPLES - time.monotonic()))
        minute = (time.monotonic() - started) / 60
        for server in cluster.servers:
            assert server.running, server.log()[-4000:]
            for title, value in usage(server).items():
                panels[title][server.name].append((minute, value))
        for name in load.latencies_ms:
            latencies, load.latencies_ms[name] = sorted(load.latencies_ms[name]), []
            if latencies:
                panels[LATENCY][name].append((minute, latencies[int(0.99 * len(latencies))]))
        number, offset = divmod(sample, SAMPLES // RESTARTS)
        if offset == SAMPLES // RESTARTS // 2:
            began, failed = time.monotonic(), load.failed.copy()
            restarts[restart(cluster, client, number)].append(minute)
            took_s, failed = time.monotonic() - began, load.failed.copy() - failed
            print(f"restart {number + 1} took {took_s:.1f} s; failed meanwhile: {dict(failed)}")
    return restarts


def secured_cluster(directory: Path, leak: str) -> tuple[Cluster, list[Ports], Credentials]:
    """Returns a cluster that requires client certificates on every port but DNS and metrics."""
    ca = CertificateAuthority(directory / "ca", strict=True)
    own = ca.issue()
    tls = f"cert-file={own.cert}", f"key-file={own.key}", f"trusted-ca-file={ca.file}"
    flags = (
        *(f"--{side}{flag}" for side in ("", "peer-") for flag in (*tls, "client-cert-auth")),
        "--auth-token-ttl=30",
        "--bcrypt-cost=4",
        "--snapshot-count=2000",
        "--dns-user=root",
        "--auto-compaction-retention=1m",
        f"--backup-destination={directory / 'backups'}",
        "--backup-interval=2m",
        "--backup-retain-count=3",
    )
    argv = sys.executable, str(Path(__file__).with_name("member.py")), "serve"
    cluster = make_cluster(directory, size=3, argv=argv, extra=flags)
    members = [Ports(each.client_port, *free_ports(3)) for each in cluster.servers]
    for server, ports in zip(cluster.servers, members, strict=True):
        urls = {
            "listen-client-urls": ports.grpc,
            "advertise-client-urls": ports.grpc,
            "listen-peer-urls": server.peer_port,
            "initial-advertise-peer-urls": server.peer_port,
            "listen-consul": ports.consul,
            "listen-zookeeper": ports.zookeeper,
        }
        server.cluster = server.cluster.replace("http:", "https:")
        server.extra += tuple(f"--{flag}=https://127.0.0.1:{port}" for flag, port in urls.items())
        server.extra += (f"--listen-dns=127.0.0.1:{ports.dns}",)
        server.variables.update(SOAK_OBJECTS=f"{server.name}.objects", SOAK_LEAK=leak)
    return cluster, members, Credentials(ca.file, ca.issue("root"), "secret")


def soak(tmp_path: Path, minutes: float, leak: str = "") -> list[str]:
    """Runs the load, checks its results, and returns the measurements that keep growing."""
    cluster, members, credentials = secured_cluster(tmp_path, leak)
    panels = defaultdict(lambda: defaultdict(list))
    output = Path(os.environ.get(counts.VARIABLE) or ROOT / "build" / "soak", leak)
    output.mkdir(parents=True, exist_ok=True)
    with cluster, credentials.client(cluster.endpoints) as client:
        own = credentials.certificate
        tls = f"--cacert={credentials.ca}", f"--cert={own.cert}", f"--key={own.key}"
        for command in (f"user add root:{credentials.password}", "auth enable"):
            kvstore(f"--endpoints={cluster.endpoints}", *tls, *command.split())
        make_leader(cluster.servers[0], client)
        try:
            with Load(client, members, credentials) as load:
                restarts = run(cluster, client, load, panels, minutes)
        finally:
            (output / "soak.svg").write_text(plot(panels))
            (output / "samples.txt").write_text(repr({k: dict(v) for k, v in panels.items()}))
        stored = {each.key.decode(): each.mod_revision for each in client.scan("data/", page=100)}
    trends = []
    for title, lines in panels.items():
        for name, series in lines.items():
            resets = restarts[name] if title in (MEMORY, OBJECTS) else ()
            print(f"{title}, {name}:", *(f"{each:.1f}" for each in levels(series, resets)))
            if grows(series, TOLERANCES[title], resets):
                trends.append(f"{title}, {name}")
    print(f"completed: {dict(load.completed)}\nfailed: {dict(load.failed)}\nplots: {output}")
    counts.record("soak", requests=load.completed.total(), restarts=RESTARTS)
    assert not load.wrong, load.wrong[:10]
    assert all(stored[key] >= revision for key, revision in load.acknowledged.items())
    assert not [server.name for server in cluster.servers if "Traceback" in server.log()]
    assert 1 <= len(list((tmp_path / "backups").rglob("*.zst"))) <= 4
    for name, failed in load.failed.items():
        assert failed <= FAILED_SHARE_MAX * 90 / minutes * load.completed[name], name
    return trends


def test_nothing_grows_under_a_steady_load(tmp_path: Path) -> None:
    assert not soak(tmp_path, MINUTES)


@pytest.mark.parametrize(("role", "member"), [("leader", "n1"), ("follower", "n2")])
def test_a_planted_leak_is_detected(tmp_path: Path, role: str, member: str) -> None:
    trends = soak(tmp_path, LEAK_MINUTES, role)
    assert [each for each in trends if each.startswith(OBJECTS)] == [f"{OBJECTS}, {member}"]
