"""Runs `kvstore doctor` against real members, and causes each finding."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gzip
import json
import os
import random
import shlex
import shutil
import signal
import sys
import tarfile
import threading
import time
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli
from kvstore.client import AsyncClient, Client, KvError, NoSpaceError, quotas, users
from tests.support import commits
from tests.support.certificates import CertificateAuthority
from tests.support.faults.cluster import documented_disks, fill_disk, mounted
from tests.support.faults.proxy import Cut, PeerProxy, Rules
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until, within_s
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process]


def run(endpoints: str, *flags: str) -> Any:
    timeout = f"--command-timeout={within_s(3)}s"
    arguments = ["doctor", f"--endpoints={endpoints}", "--sample=50ms", timeout, *flags]
    return CliRunner().invoke(cli, arguments, catch_exceptions=False)


def examine(endpoints: str, *flags: str) -> dict[str, Any]:
    result = run(endpoints, "-w", "json", *flags)
    report: dict[str, Any] = json.loads(result.stdout)
    assert (
        result.exit_code
        == {"ok": 0, "unknown": 10, "warning": 11, "critical": 12}[report["status"]]
    )
    return report


def found(report: dict[str, Any], check: str, severity: str) -> str:
    findings = report["checks"][check]["findings"]
    return "\n".join(
        f"{each['member']}: {each['message']}" for each in findings if each["severity"] == severity
    )


def test_secured_member_and_bundle_without_secrets(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "CANARY-path")
    issued = authority.issue(days=1)
    cluster = make_cluster(tmp_path)
    server = cluster.servers[0]
    url = f"https://{server.endpoint}"
    server.extra = (
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        "--cors=https://CANARY-url.example",
        f"--cert-file={issued.cert}",
        f"--key-file={issued.key}",
        "--initial-cluster-token=CANARY-flag",
        "--bcrypt-cost=4",
    )
    ca = f"--cacert={authority.file}"
    with cluster:
        with Client(url, ca=str(authority.file)) as client:
            client.put("/app/CANARY-key/\x1b[2J", "CANARY-value" * 100)
            client.put("/small/\x1b[2J/k", "v")
            for _ in range(150):  # more than one step of the scan
                client.put("/hot/key", bytes(1000))
            client.put("/deleted/key", bytes(5000))
            client.delete("/deleted/key")
        for command in (
            ["user", "add", "root:CANARY-password"],
            ["user", "add", "guest:CANARY-guest"],
            ["user", "grant-role", "root", "root"],
            ["user", "add", "CANARY-writer:x"],
            ["role", "add", "hot"],
            ["role", "grant-permission", "hot", "write", "/hot/key"],
            ["role", "grant-permission", "hot", "read", "/app/", "--prefix"],
            ["user", "grant-role", "CANARY-writer", "hot"],
            ["quota", "set", "--prefix=/app/CANARY-key/", "--keys=1"],
            ["auth", "enable"],
        ):
            assert CliRunner().invoke(cli, [*command, ca, f"--endpoints={url}"]).exit_code == 0
        root = "--user=root:CANARY-password"
        create = ["user", "token", "create", "root", ca, root, f"--endpoints={url}"]
        created = CliRunner().invoke(cli, create)
        assert created.exit_code == 0, created.output
        token = created.stdout.strip()
        bundle = tmp_path / "bundle.tar.gz"
        given = f"https://me:CANARY-endpoint@{server.endpoint}"
        result = run(given, ca, f"--token={token}", f"--bundle={bundle}")
        assert result.exit_code == 12
        assert "a certificate of the client port expires in 1.0 days" in result.stdout
        assert "/app/CANARY-key/: 1.2 kB in 1 key\n" in result.stdout
        assert "live data: 2.3 kB; history: 157 kB; service history: 0 B\n" in result.stdout
        hot = "/hot/: 1.0 kB in 1 key, and 152 kB of history; writable by CANARY-writer\n"
        assert hot in result.stdout
        assert "/deleted/: 0 B in 0 keys, and 5.0 kB of history\n" in result.stdout
        assert "prefix '/app/CANARY-key/': uses 100% of its limit on keys (1)\n" in result.stdout
        assert "no scheduled backups" in result.stdout
        assert "not checked" not in result.stdout
        assert "\x1b" not in result.stdout
        with tarfile.open(bundle) as archive:
            files = {
                Path(each.name).name: file.read().decode()
                for each in archive
                if (file := archive.extractfile(each))
            }
        assert files.keys() == {"report.txt", "report.json", "metrics-1.txt"}
        assert not [name for name, text in files.items() if "CANARY" in text or token in text]
        flags = json.loads(files["report.json"])["members"][0]["flags"]
        assert flags["initial-cluster-token"] == "<redacted>"
        assert flags["advertise-client-urls"] == url
        assert run(url, ca, root, f"--bundle={bundle}").exit_code == 6
        assert bundle.exists()

        for login in (["--user=guest:CANARY-guest"], []):
            report = examine(url, ca, *login)
            assert report["members"][0]["flags"] is None
            assert "root role" in found(report, "ports", "unknown")
            assert report["checks"]["prefixes"]["status"] == "unknown"
            assert "root role" in found(report, "usage", "unknown")
            assert report["checks"]["certificates"]["status"] == "critical"


def test_leaked_leases_are_found_with_a_member_down_and_revoked(tmp_path: Path) -> None:
    async def leak(endpoint: str) -> None:
        async with AsyncClient(endpoint, timeout=within_s(30)) as client:
            for _ in range(10):
                await asyncio.gather(*(client.lease_grant(3_600) for _ in range(100)))

    with make_cluster(tmp_path, size=3) as cluster:
        first, second, third = cluster.servers
        asyncio.run(leak(first.endpoint))
        third.stop()
        until(lambda: first.healthy() and second.healthy())
        report = examine(first.endpoint)
        assert "without a user: 1,000 leases have no keys" in found(report, "usage", "warning")
        assert "requests of n3 are missing" in found(report, "usage", "unknown")
        (remedy,) = (it["remedy"] for it in report["checks"]["usage"]["findings"] if it["remedy"])
        third.start()
        revoke = shlex.split(remedy.split("`")[3])[1:]
        result = CliRunner().invoke(cli, [*revoke, f"--endpoints={first.endpoint}"])
        assert result.stdout == "revoked 1000 leases\n", result.output
        assert not found(examine(first.endpoint), "usage", "warning")


def test_only_current_rejections_by_a_rate_limit_are_reported(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        with Client(cluster.endpoints) as client:
            tokens = {}
            for name in ("root", "job"):
                client.call(users.user_add(name, None))
                client.call(users.user_grant_role(name, "root"))
                tokens[name] = client.call(users.token_create(name))
            client.call(quotas.set_quota(user="job", rate=0))
            client.call(users.auth_enable())
        stop, root = threading.Event(), f"--token={tokens['root']}"

        def read() -> None:
            with Client(cluster.endpoints, token=tokens["job"], timeout=0.3) as job:
                while not stop.is_set():
                    with contextlib.suppress(KvError):
                        job.get("key")

        reader = threading.Thread(target=read)
        reader.start()
        try:
            report = examine(cluster.endpoints, root, "--sample=1500ms")
        finally:
            stop.set()
            reader.join()
        assert "user 'job': a rate limit rejected" in found(report, "usage", "warning")
        assert "rejected" not in found(examine(cluster.endpoints, root), "usage", "warning")


@pytest.mark.slow
def test_usage_with_a_member_of_the_previous_release(tmp_path: Path) -> None:
    sources = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old", to_run=False)
    cluster = make_cluster(tmp_path, size=2)
    old, new = cluster.servers
    old.argv = (sys.executable, "-P", "-c", "from kvstore.cli.main import main; main()", "serve")
    old.variables = {"PYTHONPATH": str(sources)}
    with cluster:
        assert "requests of n1 are missing" in found(examine(old.endpoint), "usage", "unknown")
        new.stop()
        new.argv, new.variables = old.argv, old.variables
        new.start()
        until(old.healthy)
        assert "not supported" in found(examine(old.endpoint), "usage", "unknown")


def test_no_member_responds() -> None:
    result = run(f"127.0.0.1:{free_ports(1)[0]}", "-w", "json", "--dial-timeout=100ms")
    assert result.exit_code == 2
    assert "ok" not in {each["status"] for each in json.loads(result.stdout)["checks"].values()}


@pytest.mark.parametrize("flag", ["--skip=disk", "--sample=0s", "--scan-timeout=2m"])
def test_invalid_flags(flag: str) -> None:
    assert run("127.0.0.1:1", flag).exit_code == 128


@pytest.mark.slow
def test_hung_and_dead_members(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3) as cluster:
        first, second, third = cluster.servers
        # Latencies depend on the host.
        assert examine(first.endpoint, "--skip=backups,disks,links")["status"] == "ok"
        third.signal(signal.SIGSTOP)
        until(lambda: first.healthy() and second.healthy())
        started = time.monotonic()
        report = examine(cluster.endpoints, "--command-timeout=5s")
        assert time.monotonic() - started < 8 * 5
        assert "one more failure" in found(report, "quorum", "critical")
        assert "no response from n3" in found(report, "clocks", "unknown")
        second.kill()
        report = examine(first.endpoint, "--command-timeout=5s")
        assert "has a quorum (1 of 3" in found(report, "quorum", "critical")
        assert "alarms" in found(report, "quota", "unknown")


@pytest.mark.slow
@pytest.mark.parametrize("http", ["shared", "separate"])
@pytest.mark.parametrize("security", ["plaintext", "tls", "certificates"])
def test_lost_quorum_with_authentication(tmp_path: Path, security: str, http: str) -> None:
    authority = CertificateAuthority(tmp_path / "ca")
    issued = authority.issue()
    cluster = make_cluster(tmp_path, size=2)
    scheme = "http" if security == "plaintext" else "https"
    tls = [] if security == "plaintext" else [f"--cacert={authority.file}"]
    for server in cluster.servers:
        url = f"{scheme}://{server.endpoint}"
        flags = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--bcrypt-cost=4"]
        if tls:
            flags += [f"--cert-file={issued.cert}", f"--key-file={issued.key}"]
        if security == "certificates":
            flags += ["--client-cert-auth", f"--trusted-ca-file={authority.file}"]
        if http == "separate":
            flags.append(f"--listen-client-http-urls={scheme}://127.0.0.1:{free_ports(1)[0]}")
        server.extra = tuple(flags)
    if security == "certificates":
        root = authority.issue("root")
        tls += [f"--cert={root.cert}", f"--key={root.key}"]
    survivor, lost = cluster.servers
    endpoint = f"{scheme}://{survivor.endpoint}"
    with cluster:
        for command in ("user add root:pw", "auth enable", "user token create root --user=root:pw"):
            arguments = [*command.split(), *tls, f"--endpoints={endpoint}", "--command-timeout=30s"]
            result = CliRunner().invoke(cli, arguments)
            assert result.exit_code == 0, result.output
        wrong = examine(endpoint, *tls, "--user=root:wrong")
        assert wrong["checks"]["quorum"]["status"] == "unknown"
        lost.kill()

        def is_leaderless() -> bool:
            with urllib.request.urlopen(f"{survivor.http}/metrics", timeout=30) as response:
                return b"etcd_server_has_leader 0" in response.read()

        until(is_leaderless)
        for login in (["--user=root:pw"], [f"--token={result.stdout.strip()}"], []):
            report = examine(endpoint, *tls, *login, "--command-timeout=2s")
            assert "no member that responds has a quorum" in found(report, "quorum", "critical")
            assert "TLS flags" not in json.dumps(report)
            assert report["checks"]["backups"]["status"] == "unknown"


def test_the_latest_backup_is_read_by_the_member(tmp_path: Path) -> None:
    destination, key = tmp_path / "CANARY-backups", tmp_path / "CANARY-key"
    key.touch(0o600)
    key.write_bytes(original := base64.b64encode(os.urandom(32)))
    flags = [f"--backup-destination={destination}", f"--backup-encryption-key-file={key}"]
    with make_cluster(tmp_path, extra=flags) as cluster:
        until(lambda: "scheduled backup saved" in cluster.servers[0].log(), timeout_s=60)
        (backup,) = destination.glob("*.enc")
        report = examine(cluster.endpoints)
        assert report["checks"]["backups"]["status"] == "ok"
        assert f"read the latest backup, {backup.name[:40]}" in found(report, "backups", "info")

        key.write_bytes(base64.b64encode(os.urandom(32)))
        assert "is not in the key file" in found(examine(cluster.endpoints), "backups", "critical")
        key.write_bytes(original)

        backup.write_bytes(backup.read_bytes()[:-1])
        report = examine(cluster.endpoints, f"--bundle={tmp_path}/bundle")
        assert "is corrupt" in found(report, "backups", "critical")
        assert b"CANARY" not in gzip.decompress((tmp_path / "bundle").read_bytes())

        backup.unlink()
        assert "not in any member's" in found(examine(cluster.endpoints), "backups", "critical")


@pytest.mark.slow
def test_large_backups_in_each_members_own_directory(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    with cluster, Client(cluster.endpoints, timeout=within_s(30)) as client:
        for number in range(20):
            client.put(str(number), os.urandom(1_000_000))
        for server in cluster.servers:
            server.stop()
            server.extra = (f"--backup-destination={tmp_path}/backups-{server.name}",)
        for server in cluster.servers:
            server.start(wait=False)
        until(lambda: any("backup saved" in each.log() for each in cluster.servers), timeout_s=90)
        until(lambda: all(each.healthy() for each in cluster.servers))
        report = examine(cluster.endpoints, "--scan-timeout=1m")
        assert report["checks"]["backups"]["status"] == "ok"
        assert "read the latest backup" in found(report, "backups", "info")
        report = examine(cluster.endpoints, "--scan-timeout=1ms")
        assert "read the start of the latest backup" in found(report, "backups", "info")


@pytest.mark.slow
def test_partitioned_member_without_a_login_or_metrics(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    first, second, third = cluster.servers
    with PeerProxy(random.Random(0)) as proxy:
        for server, port in zip(cluster.servers, free_ports(3), strict=True):
            server.advertised_peer_port = proxy.add(server.name, server.peer_port)
            server.extra = (f"--listen-client-http-urls=http://127.0.0.1:{port}",)
        for server in cluster.servers:
            server.cluster = ",".join(f"{each.name}={each.peer_url}" for each in cluster.servers)
        with cluster:
            for command in ("user add root:pw", "auth enable"):
                flags = [f"--endpoints={third.endpoint}", "--command-timeout=30s"]
                assert CliRunner().invoke(cli, [*command.split(), *flags]).exit_code == 0
            cut = Rules(cut=Cut.REFUSE)
            for other in ("n1", "n2"):
                proxy.set(other, "n3", cut, cut)
                proxy.set("n3", other, cut, cut)
            until(lambda: first.healthy() and second.healthy() and not third.healthy())
            report = examine(first.endpoint, "--user=root:pw", "--command-timeout=5s")
            assert "n3: cannot serve reads: it has no leader" in found(report, "quorum", "warning")
            assert "one more failure" in found(report, "quorum", "critical")


async def write_revisions(endpoints: str) -> None:
    async with AsyncClient(endpoints, timeout=within_s(30)) as client:
        for _ in range(20):
            await asyncio.gather(*(client.put("k", "") for _ in range(501)))


@pytest.mark.slow
def test_storage_findings_and_busy_client(tmp_path: Path) -> None:
    manual = ["--auto-compaction-quota-percent=0", "--auto-defrag=false"]
    cluster = make_cluster(tmp_path, extra=["--quota-backend-bytes=30000000", *manual])
    with cluster, Client(cluster.endpoints) as client:
        stop = threading.Event()

        def write() -> None:
            while not stop.is_set():
                client.put("busy", "x")

        writer = threading.Thread(target=write)
        writer.start()
        try:
            report = examine(cluster.endpoints, "--sample=1s")
        finally:
            stop.set()
            writer.join()
        (busiest,) = report["members"][0]["clients"]
        assert busiest["host"] == "127.0.0.1"
        assert busiest["requests_per_s"] > 10
        asyncio.run(write_revisions(cluster.endpoints))
        with pytest.raises(NoSpaceError):  # noqa: PT012
            for number in range(1000):
                client.put(f"/big/{number}", bytes(200_000))
        report = examine(cluster.endpoints)
        assert "NOSPACE" in found(report, "quota", "critical")
        assert "of its quota" in found(report, "quota", "critical")
        assert "has been compacted" in found(report, "compaction", "warning")
        assert report["prefixes"][0]["prefix"] == "/big/"
        client.compact(client.delete_prefix("/big/").header.revision, physical=True)
        until(lambda: found(examine(cluster.endpoints), "fragmentation", "warning"))
        client.defragment()
        report = examine(cluster.endpoints)
        assert report["checks"]["fragmentation"]["status"] == "ok"
        assert report["checks"]["compaction"]["status"] == "ok"


@pytest.mark.slow
def test_slow_disk_slow_link_wrong_clock_and_partition(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    first, second, third = cluster.servers
    second.variables["KVSTORE_FAULTS"] = "wal.before_sync=sleep:70ms"
    ahead = "import time; now = time.time; time.time = lambda: now() + 30"
    third.argv = (
        sys.executable,
        "-c",
        f"{ahead}; from kvstore.cli.main import main; main()",
        "serve",
    )
    for server in cluster.servers:
        server.extra = ("--auto-compaction-quota-percent=0",)
    first.extra += ("--auto-compaction-retention=1h",)
    with PeerProxy(random.Random(0)) as proxy:
        for server in cluster.servers:
            server.advertised_peer_port = proxy.add(server.name, server.peer_port)
        for server in cluster.servers:
            server.cluster = ",".join(f"{each.name}={each.peer_url}" for each in cluster.servers)
        slow = Rules(delay_s=0.06)
        proxy.set("n1", "n3", slow, slow)
        proxy.set("n3", "n1", slow, slow)
        with cluster, Client(first.endpoint) as client:
            for _ in range(10):
                client.put("k", "v")
            until(lambda: "to n3 take over" in found(examine(first.endpoint), "links", "warning"))
            report = examine(first.endpoint)
            assert "n2: over 1% of fsyncs" in found(report, "disks", "warning")
            assert "the clock of n3 is" in found(report, "clocks", "warning")
            assert report["members"][2]["clock_offset_s"] == pytest.approx(30, abs=1)
            assert "n2: has no automatic compaction" in found(report, "compaction", "warning")
            cut = Rules(cut=Cut.REFUSE)
            for other in ("n1", "n2"):
                proxy.set(other, "n3", cut, cut)
                proxy.set("n3", other, cut, cut)
            until(lambda: first.healthy() and not third.healthy())
            report = examine(third.endpoint, "--command-timeout=5s")
            assert "n3: cannot serve reads" in found(report, "quorum", "warning")
            assert "one more failure" in found(report, "quorum", "critical")
            assert "n1: is not connected to n3" in found(report, "links", "warning")


@pytest.mark.slow
def test_open_ports_and_late_backups(tmp_path: Path) -> None:
    destination = tmp_path / "backups"
    destination.mkdir()
    cluster = make_cluster(tmp_path)
    server = cluster.servers[0]
    server.extra = (
        f"--listen-client-urls=http://0.0.0.0:{server.client_port}",
        f"--listen-peer-urls=http://0.0.0.0:{server.peer_port}",
        f"--backup-destination={destination}",
        "--backup-interval=1s",
    )
    with cluster:
        until(lambda: any(destination.iterdir()))
        until(lambda: examine(server.endpoint)["checks"]["backups"]["status"] == "ok")
        ports = found(examine(server.endpoint), "ports", "warning")
        assert f"all data at http://0.0.0.0:{server.client_port}" in ports
        assert f"peer port http://0.0.0.0:{server.peer_port}" in ports
        server.signal(signal.SIGSTOP)
        shutil.rmtree(destination)
        destination.touch()
        server.signal(signal.SIGCONT)
        until(lambda: found(examine(server.endpoint), "backups", "critical"))


@pytest.mark.slow
def test_no_first_backup(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    flags = [f"--backup-destination={tmp_path}/file/backups", "--backup-interval=24h"]
    with make_cluster(tmp_path, extra=flags) as cluster:
        assert "succeeded yet" in found(examine(cluster.endpoints), "backups", "warning")


@pytest.mark.slow
def test_a_disk_of_the_documented_size_is_large_enough(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, extra=[f"--quota-backend-bytes={2**20}"])
    with documented_disks(cluster.servers, 2**20), cluster:
        assert "disk space" not in str(examine(cluster.endpoints))


@pytest.mark.slow
def test_full_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    with mounted(disk, mib=600), make_cluster(tmp_path, extra=[f"--data-dir={disk}/d"]) as cluster:
        assert "of disk space is free" in found(examine(cluster.endpoints), "disks", "warning")
        fill_disk(disk, 1024**2)
        until(lambda: "disk is full" in found(examine(cluster.endpoints), "disks", "critical"))


@pytest.mark.slow
@pytest.mark.patches
def test_stalled_disk(tmp_path: Path) -> None:
    argv = (sys.executable, str(Path(__file__).parent / "faults/hanging_server.py"), "serve")
    cluster = make_cluster(tmp_path, size=3, argv=argv)
    for server in cluster.servers:
        server.variables = {"HANG": str(tmp_path / server.name)}
    with cluster, Client(cluster.servers[0].endpoint) as client:
        (tmp_path / "n3.disk").touch()

        def reported() -> bool:
            with contextlib.suppress(KvError):
                client.put("k", "v", timeout=1)
            report = examine(cluster.endpoints, "--command-timeout=2s")
            return "n3: the disk is stalled" in found(report, "disks", "critical")

        until(reported)


@pytest.mark.slow
def test_etcd(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3, argv=[require("etcd")]) as cluster:
        with Client(cluster.endpoints) as client:
            client.put("/a/b/c", "v")
        report = examine(cluster.servers[0].endpoint)
    assert "3 of 3" in found(report, "quorum", "info")
    assert "etcd 3." in found(report, "versions", "info")
    assert report["prefixes"] == [
        {
            "prefix": "/a/b/",
            "keys": 1,
            "size_bytes": None,
            "history_bytes": None,
            "writers": [],
        }
    ]
    for check in ("clocks", "quota", "fragmentation", "compaction"):
        assert report["checks"][check]["status"] == "ok"
    for check in ("ports", "backups", "clients", "usage"):
        assert report["checks"][check]["status"] == "unknown"


def test_a_learner_is_examined_with_a_password(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=2, extra=["--bcrypt-cost=4"])
    voter, learner = cluster.servers
    voter.cluster, learner.state = f"{voter.name}={voter.peer_url}", "existing"
    root, peer_urls = "--user=root:password", f"--peer-urls={learner.peer_url}"
    with contextlib.closing(cluster):
        voter.start()
        for command in (
            ["user", "add", "root:password"],
            ["user", "grant-role", "root", "root"],
            ["auth", "enable"],
            ["member", "add", learner.name, root, "--learner", peer_urls],
        ):
            result = CliRunner().invoke(cli, [*command, f"--endpoints={voter.endpoint}"])
            assert result.exit_code == 0, result.output
        learner.start(wait=False)
        until(lambda: "ready to serve client requests" in learner.log())

        def is_examined(endpoints: str) -> bool:
            report = examine(endpoints, root)
            return [each["has_diagnostics"] for each in report["members"]] == [True, True]

        until(lambda: is_examined(voter.endpoint))
        assert is_examined(f"{learner.endpoint},{voter.endpoint}")
