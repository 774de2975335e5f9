"""Tests of an in-process server with a real member: startup, ports, signals and exit codes."""

from __future__ import annotations

import asyncio
import errno
import logging
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import grpc
import pytest

from kvstore.base.metrics import Metrics
from kvstore.errors import TIMEOUT, EtcdError
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.pb import rpc_pb2
from kvstore.server import daemon
from kvstore.server.exits import ExitCode
from kvstore.server.shutdown import startup_code
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.errors import StopKind, StopReason
from kvstore.store.member.maintenance.corruption_checker import CorruptionChecker
from kvstore.store.member.member import Member
from kvstore.store.member.membership.membership import Membership
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.storage.errors import DiskError
from tests.support.builds import environment
from tests.support.internals import runtime_of
from tests.support.ports import free_ports
from tests.support.preloading import preloaded
from tests.support.time_limits import until_async, within_s
from tests.unit.frontends.grpc.serving import has_uvloop
from tests.unit.server.in_process import Log, run
from tests.unit.server.single_member import lonely_member


@pytest.fixture
def log() -> Iterator[Log]:
    handler = Log()
    root = logging.getLogger()
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    yield handler
    root.removeHandler(handler)
    root.setLevel(level)


def address(log: Log) -> str:
    return str(log.field(daemon.READY_LINE, "addresses")[0])


async def put(log: Log, key: bytes, value: bytes) -> None:
    async with grpc.aio.insecure_channel(address(log)) as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Put")
        await call(rpc_pb2.PutRequest(key=key, value=value).SerializeToString())


def test_server_serves_requests_and_stops_on_sigterm(log: Log, tmp_path: Path) -> None:
    async def visit(log: Log) -> None:
        await put(log, b"secret-key", b"secret-value")
        http = log.field(daemon.READY_LINE, "http")[0]
        async with aiohttp.ClientSession() as session:
            async with session.get(f"http://{http}/health") as answer:
                assert await answer.text() == '{"health":"true","reason":""}'
            async with session.get(f"http://{http}/version") as answer:
                assert '"etcdserver":"3.6.0"' in await answer.text()
            for where in (http, address(log)):
                async with session.post(f"http://{where}/v3/kv/range", data='{"key":"AA"}') as json:
                    assert (await json.json())["header"]["revision"] == "2"
            async with session.get(f"http://{http}/debug/vars") as answer:
                found = await answer.json()
            async with session.get(f"http://{http}/metrics") as answer:
                text = await answer.text()
        assert found["cmdline"] == sys.argv
        assert found["file_descriptor_limit"] >= 64
        raft = found["raft.status"]
        assert raft["id"] == raft["lead"] == raft["vote"]
        assert (raft["raftState"], raft["leadtransferee"]) == ("StateLeader", "0")
        assert raft["progress"][raft["id"]]["match"] >= raft["commit"] >= raft["applied"] > 1
        method = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
        assert f"grpc_server_started_total{{{method}}} 1" in text
        assert f'grpc_server_handled_total{{grpc_code="OK",{method}}} 1' in text
        missing = method.replace("Put", "DeleteRange")
        assert f"grpc_server_started_total{{{missing}}} 0" in text
        assert "etcd_server_has_leader 1" in text

    assert run(log, tmp_path / "d", visit=visit) == 0
    assert log.text.count(daemon.READY_LINE) == 1
    assert log.text.endswith("stopped")
    assert "secret" not in log.text
    assert (tmp_path / "d").stat().st_mode & 0o777 == 0o700


def test_busy_default_http_port_is_skipped(log: Log, tmp_path: Path) -> None:
    """Another member on this host may use it as its client port."""
    (client,) = free_ports(1)
    url = f"http://127.0.0.1:{client}"

    async def visit(log: Log) -> None:
        assert log.field(daemon.READY_LINE, "http") == []
        async with aiohttp.ClientSession() as session, session.get(f"{url}/health") as answer:
            assert answer.status == 200

    with socket.create_server(("127.0.0.1", client + 2)):
        assert run(log, tmp_path / "d", f"--listen-client-urls={url}", visit=visit) == 0
        assert "HTTP is served on the client URLs only" in log.text
        fetch = f"--listen-client-http-urls=http://127.0.0.1:{client + 2}"
        assert run(log, tmp_path / "d", fetch) == ExitCode.FAILED


def test_world_readable_data_directory_logs_a_warning(log: Log, tmp_path: Path) -> None:
    (tmp_path / "d").mkdir(mode=0o755)
    assert run(log, tmp_path / "d") == 0
    assert "chmod 700" in log.text


def test_startup_fails_without_the_secrets_key_file(log: Log, tmp_path: Path) -> None:
    assert run(log, tmp_path / "d", f"--secrets-key-file={tmp_path}/none") == 2
    assert f"{tmp_path}/none does not exist" in log.text


def test_ready_waits_for_http_and_early_connections_are_served(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded = asyncio.Event()

    async def load(*_modules: str) -> None:
        await loaded.wait()

    (client,) = free_ports(1)
    grpc_port, http = f"127.0.0.1:{client}", f"127.0.0.1:{client + 2}"

    async def visit(log: Log) -> None:
        async with grpc.aio.insecure_channel(grpc_port) as channel:
            call = channel.unary_unary("/etcdserverpb.KV/Put")
            await call(rpc_pb2.PutRequest(key=b"k").SerializeToString(), wait_for_ready=True)
        async with aiohttp.ClientSession() as session:
            fetch = [
                asyncio.create_task(session.get(f"http://{where}/health"))
                for where in (http, grpc_port, grpc_port)
            ]
            await asyncio.sleep(0.2)
            assert not any(each.done() for each in fetch)
            assert not log.ready.is_set()
            fetch.pop().cancel()
            loaded.set()
            assert [(await each).status for each in fetch] == [200, 200]
            async with session.post(f"http://{http}/v3/kv/range") as json:
                assert json.status == 404
            await log.ready.wait()

    monkeypatch.setattr("kvstore.server.http.load", load)
    flags = ("--enable-grpc-gateway=false", f"--listen-client-urls=http://{grpc_port}")
    assert run(log, tmp_path, *flags, visit=visit, uvloop=has_uvloop(), visit_immediately=True) == 0


def test_member_with_mismatched_data_does_not_serve(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flag = "--experimental-initial-corrupt-check"
    assert run(log, tmp_path, flag) == 0

    async def differing(_comparison: CorruptionChecker) -> list[int]:
        return [0xABC]

    monkeypatch.setattr(CorruptionChecker, "differing", differing)
    log.records.clear()
    assert run(log, tmp_path, flag) == ExitCode.CORRUPT
    assert "differs from that of abc" in log.text
    assert daemon.READY_LINE not in log.text


@pytest.mark.integration
def test_the_store_check_starts_before_the_server_is_imported() -> None:
    code = """
import sys
from kvstore.cli import serve
serve.start_store_check = lambda path: sys.exit(print(path, *sys.modules))
serve.serve(["--name=a", "--data-dir=${name}.data"])
"""
    path, *modules = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, env=environment()
    ).stdout.split()
    assert path == "a.data"
    assert "kvstore.store.storage.lmdb.verification" in modules
    assert "kvstore.store.member.member" not in modules


@pytest.mark.integration
def test_startup_does_not_import_optional_libraries() -> None:
    code = "import sys, kvstore.cli.serve, kvstore.server.daemon; print(*sys.modules)"
    modules = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, env=environment()
    ).stdout.split()
    assert "kvstore.store.member.member" in modules
    assert not {"aiohttp", "cryptography", "dns", "envoy", "grpc", "rich", "yaml"} & set(modules)
    assert not {"multidict", "yarl"} & set(modules)
    extensions = {name for name in modules if name.startswith("kvstore.extensions.")}
    assert {
        name for name in extensions if name.count(".") > 2 and not name.endswith(".flags")
    } == set()


def test_busy_client_port_fails_before_the_data_directory_is_created(
    log: Log, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        flag = f"--listen-client-urls=http://127.0.0.1:{port}"
        assert run(log, tmp_path / "d", flag) == ExitCode.FAILED
    assert f"cannot listen on http://127.0.0.1:{port}: the port is in use" in log.text
    assert "--listen-client-urls" in log.text
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize("name", ["listen-client-http-urls", "listen-metrics-urls"])
def test_busy_http_port_error_names_the_flag(log: Log, tmp_path: Path, name: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert run(log, tmp_path, f"--{name}=http://127.0.0.1:{port}") == ExitCode.FAILED
    assert f"cannot listen on http://127.0.0.1:{port}: the port is in use" in log.text
    assert f"--{name}" in log.text


def test_data_directory_that_is_a_file_is_rejected(log: Log, tmp_path: Path) -> None:
    (tmp_path / "f").write_text("")
    assert run(log, tmp_path / "f") == ExitCode.DATA_DIR
    assert "is a file" in log.text
    log.records.clear()
    assert run(log, tmp_path / "f" / "d") == ExitCode.DATA_DIR
    assert "cannot create the data directory" in log.text


def test_unusable_data_directory_contents_are_rejected(log: Log, tmp_path: Path) -> None:
    (tmp_path / "member").write_text("")
    assert run(log, tmp_path) == ExitCode.DATA_DIR
    assert str(tmp_path / "member") in log.text
    # As after the server was once started manually as root.
    denied = DiskError("opening the lock file", "member/lock", "denied", errno=errno.EACCES)
    assert startup_code(denied) is ExitCode.DATA_DIR


def test_corrupt_wal_exits_with_corrupt_code(log: Log, tmp_path: Path) -> None:
    async def write(log: Log) -> None:
        for number in range(12):
            await put(log, b"k%d" % number, b"v" * 200)

    assert run(log, tmp_path, visit=write) == 0
    log.records.clear()
    segment = sorted((tmp_path / "member" / "wal").iterdir())[0]
    raw = bytearray(segment.read_bytes())
    raw[raw.index(b"k7")] ^= 1
    segment.write_bytes(raw)
    # A snapshot would repair the log.
    for path in (*tmp_path.glob("member/snap/*"), tmp_path / "member/db/store.mdb"):
        path.unlink()
    assert run(log, tmp_path) == ExitCode.CORRUPT
    assert segment.name in log.text


def test_data_directory_of_another_cluster_is_rejected(log: Log, tmp_path: Path) -> None:
    assert run(log, tmp_path) == 0
    log.records.clear()
    url = "http://127.0.0.1:9999"
    flags = (
        f"--initial-advertise-peer-urls={url}",
        f"--initial-cluster=default={url},b=http://b:1",
    )
    assert run(log, tmp_path, *flags) == ExitCode.OTHER_CLUSTER
    assert "belongs to member" in log.text


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        (StopKind.REMOVED, ExitCode.STOPPED),
        (StopKind.DISK, ExitCode.DISK_FAILED),
        (StopKind.STORE, ExitCode.CORRUPT),
        (StopKind.BUG, ExitCode.FAILED),
    ],
)
def test_stop_reason_is_logged_and_sets_the_exit_code(
    log: Log, tmp_path: Path, kind: StopKind, code: ExitCode
) -> None:
    nodes: list[Member] = []

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        nodes.append(lonely_member(config, metrics))
        return nodes[0]

    async def fail(_log: Log) -> None:
        nodes[0]._fail(StopReason(kind, "the message for the operator"))
        await asyncio.Event().wait()

    assert run(log, tmp_path, visit=fail, make_member=make) == code
    assert "the message for the operator" in log.text


@pytest.mark.patches
def test_member_failure_aborts_the_startup(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_while_the_disk_fails(identities: Authenticator) -> None:
        runtime_of(identities._member).loop.fail(DiskError("write", tmp_path, "it is gone"))
        await identities._member.linearize()

    monkeypatch.setattr(Authenticator, "start", read_while_the_disk_fails)
    assert run(log, tmp_path) == ExitCode.DISK_FAILED
    assert "it is gone" in log.text
    assert daemon.READY_LINE not in log.text


def test_member_without_quorum_serves_after_the_timeout(log: Log, tmp_path: Path) -> None:
    async def add_another(log: Log) -> None:
        request = rpc_pb2.MemberAddRequest(peerURLs=["http://127.0.0.1:9998"])
        async with grpc.aio.insecure_channel(address(log)) as channel:
            await channel.unary_unary("/etcdserverpb.Cluster/MemberAdd")(
                request.SerializeToString()
            )

    async def visit(log: Log) -> None:
        http = log.field(daemon.READY_LINE, "http")[0]
        async with aiohttp.ClientSession() as session:
            async with session.get(f"http://{http}/health") as answer:
                assert (answer.status, await answer.text()) == (
                    503,
                    '{"health":"false","reason":"RAFT NO LEADER"}',
                )
            async with session.get(f"http://{http}/livez") as answer:
                assert answer.status == 200

    assert run(log, tmp_path, visit=add_another) == 0
    log.records.clear()
    assert run(log, tmp_path, "--wait-cluster-ready-timeout=100ms", visit=visit) == 0
    assert "no leader after 0.1 s: serving anyway" in log.text


def test_waiting_initial_member_serves_probes_and_stops_promptly(log: Log, tmp_path: Path) -> None:
    http, peers = free_ports(2)
    url = f"http://127.0.0.1:{peers}"

    async def probe() -> None:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{http}") as session:

            async def fetch(page: str) -> tuple[int, str]:
                async with session.get(page) as answer:
                    return answer.status, await answer.text()

            async def is_waiting() -> bool:
                try:
                    assert await fetch("/livez") == (200, "ok\n")
                except aiohttp.ClientConnectionError:
                    return False
                return "waiting for other (http://127.0.0.1:9998)" in (await fetch("/readyz"))[1]

            await until_async(is_waiting)
            assert (await fetch("/readyz"))[0] == 503
            assert (await fetch("/health"))[1].startswith(
                '{"health":"false","reason":"bootstrapping'
            )
            assert (await fetch("/v3/kv/range"))[0] == 503
        with pytest.raises(ConnectionError):  # it listens, but has no cluster to report
            await TcpNetwork().fetch_cluster(url)

    async def visit(_log: Log) -> None:
        await asyncio.wait_for(probe(), within_s(10))

    flags = (
        f"--listen-client-http-urls=http://127.0.0.1:{http}",
        f"--listen-peer-urls={url}",
        f"--initial-advertise-peer-urls={url}",
        f"--initial-cluster=default={url},other=http://127.0.0.1:9998",
    )
    assert (
        run(log, tmp_path, *flags, visit=visit, make_member=daemon.over_tcp, visit_immediately=True)
        == 0
    )
    assert daemon.READY_LINE not in log.text
    assert not (tmp_path / "member" / "wal").exists()


def test_learner_is_ready_after_catching_up(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Membership, "is_learner", True)
    attempts: list[int] = []

    class Learner(Member):
        async def linearize(self) -> None:
            attempts.append(self.leader_id)
            if len(attempts) < 5:
                assert daemon.READY_LINE not in log.text
                raise EtcdError(TIMEOUT.code, TIMEOUT.message)

    from tests.unit.server.single_member import NoNetwork

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        return Learner(config, metrics, network=NoNetwork())

    async def visit(log: Log) -> None:
        assert len(attempts) >= 5  # the periodic staleness check may add more
        http = log.field(daemon.READY_LINE, "http")[0]
        async with aiohttp.ClientSession() as session:
            async with session.get(f"http://{http}/readyz") as answer:
                assert answer.status == 503
                assert "[-]non_learner failed: not supported for learner" in await answer.text()
            async with session.get(f"http://{http}/readyz?exclude=non_learner") as answer:
                assert (answer.status, await answer.text()) == (200, "ok\n")

    assert run(log, tmp_path, visit=visit, make_member=make) == 0


def test_unexpected_error_is_logged_with_its_traceback(log: Log, tmp_path: Path) -> None:
    class Broken(Member):
        async def start(self) -> None:
            raise KeyError("a bug")

    from tests.unit.server.single_member import NoNetwork

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        return Broken(config, metrics, network=NoNetwork())

    assert run(log, tmp_path, make_member=make) == ExitCode.FAILED
    broken = [record for record in log.records if record.exc_info]
    assert len(broken) == 1


def test_disk_failure_during_shutdown_sets_the_disk_exit_code(log: Log, tmp_path: Path) -> None:

    class Unsynced(Member):
        async def stop(self) -> None:
            await super().stop()
            raise DiskError("fdatasync", "x.wal", "Input/output error", errno=errno.EIO)

    from tests.unit.server.single_member import NoNetwork

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        return Unsynced(config, metrics, network=NoNetwork())

    assert run(log, tmp_path, make_member=make) == ExitCode.DISK_FAILED
    assert "reached the disk: fdatasync failed: Input/output error" in log.text


STUBBORN = """
import asyncio, logging, sys
from tests.unit.server.single_member import NoNetwork
from kvstore.server import daemon
from kvstore.store.member.member import Member
from kvstore.server.config import build_config
from kvstore.server.logging import start_logging
from kvstore.server.settings import read_settings

class Stubborn(Member):
    async def stop(self):
        print("cannot stop", flush=True)
        await asyncio.Event().wait()

config = build_config(read_settings(sys.argv[1:], {}))
log = start_logging(config.log)
make = lambda config, metrics: Stubborn(config, metrics, network=NoNetwork())
asyncio.run(daemon.run(config, log, make))
"""


def start(tmp_path: Path) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [
            *preloaded.python(STUBBORN),
            f"--data-dir={tmp_path}",
            "--listen-client-urls=http://127.0.0.1:0",
            "--listen-peer-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://127.0.0.1:2379",
            "--log-outputs=stdout",
        ],
        stdout=subprocess.PIPE,
        text=True,
        env=environment(),
    )
    wait_for(process, daemon.READY_LINE)
    return process


def wait_for(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None
    for line in process.stdout:
        if text in line:
            return
    raise AssertionError(f"the server exited without logging {text!r}")


@pytest.mark.integration
def test_second_signal_exits_immediately(tmp_path: Path) -> None:
    with start(tmp_path) as process:
        process.send_signal(signal.SIGINT)
        wait_for(process, "cannot stop")
        process.send_signal(signal.SIGTERM)
        wait_for(process, "received a second SIGTERM")
        assert process.wait(within_s(5)) == 128 + signal.SIGTERM
