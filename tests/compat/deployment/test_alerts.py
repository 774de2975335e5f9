"""Each alert fires in a real Prometheus when its fault occurs, and ends when it is repaired."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from kvstore.client import Client, KvError, mesh, quotas, users
from kvstore.client.call import Effect, Unary, as_is
from kvstore.pb.rpc_pb2 import AlarmRequest
from tests.process.faults.test_hung_disk import cluster_of, flag, hang
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.external.monitoring import (
    MONITORING,
    Prometheus,
    dashboard_queries,
    prometheus,
    set_targets,
)
from tests.support.faults.cluster import cli, fill_disk, mounted
from tests.support.joining import add_learner
from tests.support.mesh.envoys import Envoy
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.process, pytest.mark.timeout(300)]


def run(cluster: Cluster, command: str) -> str:
    done = cli(f"--endpoints={cluster.servers[0].endpoint}", *command.split())
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_quiet(monitor: Prometheus) -> None:
    assert monitor.query("ALERTS") == []


def tls_flags(pair: IssuedCertificate, port: int) -> tuple[str, ...]:
    return (
        f"--listen-consul=https://127.0.0.1:{port}",
        f"--cert-file={pair.cert}",
        f"--key-file={pair.key}",
    )


@pytest.mark.parametrize(
    "arguments",
    ["check config prometheus.yml", "test rules alerts_test.yml"],
    ids=["config", "rules"],
)
def test_promtool_accepts_the_files(arguments: str) -> None:
    subprocess.run([require("promtool"), *arguments.split()], cwd=MONITORING, check=True)


def test_member_down_and_no_leader(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=2) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        survivor, victim = cluster.servers
        victim.kill()
        assert monitor.fires("KvstoreMemberDown")["labels"]["instance"] in victim.http
        assert monitor.fires("KvstoreNoLeader")["labels"]["instance"] in survivor.http
        monitor.fires("KvstoreQuorumLost")
        assert not monitor.alerts("KvstoreClusterDown")
        victim.start()
        monitor.resolves("KvstoreMemberDown")
        monitor.resolves("KvstoreNoLeader")
        monitor.resolves("KvstoreQuorumLost")


def test_the_whole_cluster_is_down_and_then_loses_its_targets(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        cluster.servers[0].kill()
        monitor.fires("KvstoreClusterDown")
        set_targets(tmp_path, [])
        alert = monitor.fires("KvstoreClusterMissing", timeout_s=60)
        assert alert["annotations"]["summary"] == "Prometheus has no targets for kvstore."
        cluster.servers[0].start()
        set_targets(tmp_path, cluster.servers)
        until(lambda: not monitor.query("ALERTS"), "all alerts are resolved", 60)


def test_corrupt_alarm(tmp_path: Path) -> None:
    with (
        make_cluster(tmp_path) as cluster,
        prometheus(tmp_path, cluster) as monitor,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        assert_quiet(monitor)
        request = AlarmRequest(action="ACTIVATE", memberID=1, alarm="CORRUPT")
        client.call(Unary.of(request, Effect.REPEATABLE, as_is))
        monitor.fires("KvstoreClusterCorrupt")
        run(cluster, "alarm disarm")
        monitor.resolves("KvstoreClusterCorrupt")


def test_repaired_store(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        until(lambda: monitor.query("kvstore_repairs_total"), "the first scrape")
        (server,) = cluster.servers
        assert server.stop() == 0
        with (server.data_dir / "member/db/store.mdb").open("r+b") as store:
            store.write(bytes(4096))
        server.start()
        assert monitor.fires("KvstoreFilesCorrupt")["labels"]["kind"] == "store"


def test_member_without_a_target(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        run(
            cluster, f"member add pending --learner --peer-urls=http://127.0.0.1:{free_ports(1)[0]}"
        )
        member_id = monitor.fires("KvstoreMemberUnreachable")["labels"]["Remote"]
        assert not monitor.alerts("KvstoreMemberDown")
        run(cluster, f"member remove {member_id}")
        monitor.resolves("KvstoreMemberUnreachable")


@pytest.mark.patches
def test_stalled_disk_and_lagging_learner(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 1) as cluster:
        leader = cluster.servers[0]
        leader.stop()
        leader.extra = ("--max-learners=2",)
        leader.start()
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("HANG", str(flag(leader)))
            add_learner(cluster, "--max-learners=2")  # stays healthy and must not alert
            stalled = add_learner(cluster, "--max-learners=2")
        stalled.stop()
        stalled.variables = {"HANG": str(flag(stalled))}
        stalled.start(wait=False)
        with prometheus(tmp_path, cluster) as monitor, Rpc(leader.endpoint) as rpc:
            assert_quiet(monitor)
            marker = hang(stalled)

            def lags_under_load() -> bool:
                rpc.put("key", "value")
                return bool(monitor.alerts("KvstoreLearnerLagging"))

            until(lags_under_load, "the learner lags by a minute", 120)
            for name in ("KvstoreLearnerLagging", "KvstoreDiskStalled"):
                assert monitor.fires(name)["labels"]["instance"] in stalled.http
            assert not monitor.alerts("KvstoreDiskFull")
            marker.unlink()
            monitor.resolves("KvstoreDiskStalled")
            monitor.resolves("KvstoreLearnerLagging")


def test_disk_fills_up(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    with (
        mounted(disk, mib=700),
        make_cluster(disk) as cluster,
        prometheus(tmp_path, cluster) as monitor,
    ):
        assert_quiet(monitor)
        fill_disk(disk, 400 << 20)
        monitor.fires("KvstoreDiskSpaceLow")
        assert not monitor.alerts("KvstoreDiskFull")
        ballast = fill_disk(disk, 200 << 20)
        monitor.fires("KvstoreDiskFull")
        ballast.unlink()
        monitor.resolves("KvstoreDiskFull")
        monitor.resolves("KvstoreDiskSpaceLow")


def test_quota_is_exceeded(tmp_path: Path) -> None:
    flags = [f"--quota-backend-bytes={4 << 20}", "--auto-compaction-quota-percent=0"]
    with (
        make_cluster(tmp_path, extra=flags) as cluster,
        prometheus(tmp_path, cluster) as monitor,
        Rpc(cluster.servers[0].endpoint) as rpc,
    ):
        assert_quiet(monitor)
        with pytest.raises(grpc.RpcError, match="database space exceeded"):
            until(lambda: not rpc.put("key", "x" * 500_000), "the quota is reached")
        monitor.fires("KvstoreDatabaseSpaceExceeded")
        run(cluster, "del key")
        run(cluster, f"compaction --physical {rpc.status().header.revision}")
        run(cluster, "defrag")
        run(cluster, "alarm disarm")
        monitor.resolves("KvstoreDatabaseSpaceExceeded")


def test_store_approaches_its_quota(tmp_path: Path) -> None:
    with (
        make_cluster(tmp_path, extra=[f"--quota-backend-bytes={16 << 20}"]) as cluster,
        prometheus(tmp_path, cluster) as monitor,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        assert_quiet(monitor)
        for number in range(28):
            client.put(f"/large/{number}", bytes(500_000))
        monitor.fires("KvstoreDatabaseSpaceLow")
        assert not monitor.alerts("KvstoreDatabaseSpaceExceeded")
        client.compact(client.delete_prefix("/large/").header.revision, physical=True)
        monitor.resolves("KvstoreDatabaseSpaceLow")


def test_quotas_of_a_prefix_and_a_user(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        run(cluster, "quota set --prefix /jobs/ --keys 5")
        assert_quiet(monitor)
        with Client(cluster.endpoints, timeout=30) as client:
            for number in range(4):
                client.put(f"/jobs/{number}", "")
            summary = monitor.fires("KvstoreQuotaNearlyFull")["annotations"]["summary"]
            assert summary == "The prefix /jobs/ uses 80% of its limit on keys."
            client.delete("/jobs/0")
            monitor.resolves("KvstoreQuotaNearlyFull")
            for name in ("root", "job"):
                run(cluster, f"user add {name} --no-password --role root")
            token = client.call(users.token_create("job"))
            client.call(quotas.set_quota(user="job", rate=0))
            client.call(users.auth_enable())
        with Client(cluster.endpoints, token=token, timeout=3) as job, pytest.raises(KvError):
            job.get("key")
        monitor.fires("KvstoreRateLimitRejecting")


def test_certificate_expires_and_is_replaced(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path / "ca", strict=True)
    pair, [port] = authority.issue(days=90), free_ports(1)
    context = ssl.create_default_context(cafile=authority.file)

    def reloaded(name: str, *, active: bool) -> None:
        """Connects, which makes the member reread its files, until the alert changes."""

        def changed() -> bool:
            with socket.create_connection(("127.0.0.1", port)) as raw, suppress(OSError):
                context.wrap_socket(raw, server_hostname="127.0.0.1").close()
            return bool(monitor.alerts(name)) is active

        until(changed, name)

    with (
        make_cluster(tmp_path, extra=tls_flags(pair, port)) as cluster,
        prometheus(tmp_path, cluster) as monitor,
    ):
        assert_quiet(monitor)
        for days, name in (
            (10, "KvstoreCertificateExpiring"),
            (1, "KvstoreCertificateExpiryImminent"),
        ):
            assert not monitor.alerts(name)
            pair.replace_by(authority.issue(days=days))
            reloaded(name, active=True)
            assert monitor.fires(name)["labels"]["side"] == "client"
        pair.cert.write_text("not a certificate")
        reloaded("KvstoreCertificateFilesBroken", active=True)
        monitor.fires("KvstoreCertificateFilesBroken")
        pair.replace_by(authority.issue(days=90))
        reloaded("KvstoreCertificateFilesBroken", active=False)
        monitor.resolves("KvstoreCertificateExpiring")
        monitor.resolves("KvstoreCertificateExpiryImminent")


def test_backup_destination_fails(tmp_path: Path) -> None:
    destination = tmp_path / "backups"
    destination.mkdir()
    flags = (f"--backup-destination={destination}", "--backup-interval=5s")
    with make_cluster(tmp_path, extra=flags) as cluster, prometheus(tmp_path, cluster) as monitor:
        until(lambda: any(destination.iterdir()), "the first backup")
        assert_quiet(monitor)
        shutil.move(destination, tmp_path / "moved")
        destination.write_text("not a directory")
        monitor.fires("KvstoreBackupFailing")
        monitor.fires("KvstoreBackupTooOld")
        destination.unlink()
        destination.mkdir(exist_ok=True)
        monitor.resolves("KvstoreBackupTooOld")


def test_instances_miss_their_heartbeats_together(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        run(cluster, "service settings set payment --self-preservation on")
        for port in range(8000, 8004):
            run(cluster, f"service register payment --port {port} --ttl 10s")
        monitor.fires("KvstoreSelfPreservationActive")
        assert "payment" in run(cluster, "service self-preservation show")
        run(cluster, "service self-preservation confirm payment")
        monitor.resolves("KvstoreSelfPreservationActive")


def test_the_only_instance_crashes(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        run(cluster, "service register payment --port 8000 --ttl 2s --grace 5s")
        began = monitor.fires("KvstoreServiceUnavailable")["activeAt"]
        until(lambda: monitor.query("kvstore_services == 0"), "the instance is removed")
        assert "expired" in run(cluster, "service history")
        assert "service default/payment lost its last instance" in cluster.servers[0].log()
        assert monitor.fires("KvstoreServiceUnavailable")["activeAt"] == began
        run(cluster, "service register payment --port 8000")
        monitor.resolves("KvstoreServiceUnavailable")


def test_the_only_application_crashes_under_its_agent(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster, prometheus(tmp_path, cluster) as monitor:
        assert_quiet(monitor)
        agent = f"--endpoints={cluster.endpoints} agent run --service payment --port 8000 --"
        assert cli(*agent.split(), "sh", "-c", "sleep 3; exit 3").returncode == 3
        monitor.fires("KvstoreServiceUnavailable")


def test_envoy_rejects_a_missing_certificate_file(tmp_path: Path) -> None:
    rule = {
        "apiVersion": "networking.istio.io/v1",
        "kind": "DestinationRule",
        "metadata": {"name": "ca"},
        "spec": {
            "host": "payment",
            "trafficPolicy": {"tls": {"mode": "SIMPLE", "caCertificates": "/no/such/file"}},
        },
    }
    with (
        make_cluster(tmp_path) as cluster,
        prometheus(tmp_path, cluster) as monitor,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        run(cluster, "service register payment --address 127.0.0.1 --port 8000")
        metadata = {"calls": {"payment": f"127.0.0.1:{free_ports(1)[0]}"}}
        discovery = SimpleNamespace(port=cluster.servers[0].client_port)
        proxy = Envoy(tmp_path, discovery, metadata, node="default/order/1")
        try:
            until(lambda: monitor.query("kvstore_xds_clients == 1"), "Envoy is connected")
            assert not monitor.alerts("KvstoreProxyRejectsConfiguration")
            assert client.call(mesh.apply({"ca.json": json.dumps(rule)})).accepted
            monitor.fires("KvstoreProxyRejectsConfiguration")
            assert "/no/such/file" in cluster.servers[0].log()
            client.call(mesh.delete([mesh.Name("dr", "ca")]))
            monitor.resolves("KvstoreProxyRejectsConfiguration")
        finally:
            proxy.stop()


def test_every_dashboard_query_returns_data(tmp_path: Path) -> None:
    pair = CertificateAuthority(tmp_path / "ca").issue(days=90)
    flags = (*tls_flags(pair, *free_ports(1)), f"--backup-destination={tmp_path}/backups")
    with make_cluster(tmp_path, extra=flags) as cluster:
        add_learner(cluster)
        run(cluster, "user add job --no-password")
        run(cluster, "quota set -n default --bytes 1MiB --keys 100 --instances 100")
        run(cluster, "quota set --of-user job --leases 100 --watches 100 --rate 100")
        with prometheus(tmp_path, cluster) as monitor:
            assert [query for query in dashboard_queries() if not monitor.query(query)] == []
