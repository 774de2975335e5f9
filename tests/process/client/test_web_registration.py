"""The registration middleware under real uvicorn and gunicorn."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvstore.client import Client, KvError, Outcome
from kvstore.client.registry.limits import DRAIN_S
from kvstore.client.registry.results import AckSummary
from kvstore.integrations import asgi, wsgi
from kvstore.integrations.serving.worker import WorkerRegistration
from kvstore.testing import TemporaryCluster
from tests.support.builds import on_path
from tests.support.external.web_servers import WebServer
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import libraries
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
slow = pytest.mark.slow

APPS = "tests.process.client.web_apps"
SHORT_TTL = '{"ttl": 3, "grace": 1}'
GUNICORN = f"gunicorn -w2 {APPS}:plain()"
UVICORN = f"uvicorn --workers=2 --factory {APPS}:plain_asgi"
SINGLE_UVICORN = f"uvicorn --factory {APPS}:plain_asgi"
SUPERVISED = [
    f"gunicorn -w2 --preload {APPS}:plain()",
    pytest.param(f"gunicorn -w2 {APPS}:flask()", marks=slow),
    pytest.param(f"gunicorn -w2 --threads=2 --preload {APPS}:django_wsgi()", marks=slow),
    pytest.param(f"gunicorn -w2 -k gevent {APPS}:flask()", marks=slow),
    pytest.param(f"gunicorn -w2 -k gevent --preload {APPS}:plain()", marks=slow),
    pytest.param(
        f"gunicorn -w2 -k uvicorn.workers.UvicornWorker --preload {APPS}:fastapi()", marks=slow
    ),
    pytest.param(f"uvicorn --workers=2 --factory {APPS}:fastapi", marks=slow),
    pytest.param(f"uvicorn --workers=2 --factory {APPS}:django_asgi", marks=slow),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("registry")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints) as client:
        yield client
        for each in client.registry.get_instances("web"):
            client.registry.deregister("web", each.id)


def ports(client: Client) -> list[int]:
    return [each.port for each in client.registry.get_instances("web")]


def worker(server: WebServer) -> int:
    """Sends a request and returns the process ID of the worker that served it."""
    with urllib.request.urlopen(server.url, timeout=within_s(10)) as response:
        return int(response.read())


def workers(server: WebServer, excluding: set[int] = frozenset()) -> set[int]:
    """Sends requests until two new workers have responded."""
    seen: set[int] = set()
    until(lambda: seen.add(worker(server)) or len(seen - excluding) == 2, "two new workers")
    return seen - excluding


def gone(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


@pytest.mark.parametrize("command", SUPERVISED)
def test_one_instance_outlives_its_workers(command, cluster, client, tmp_path) -> None:
    with WebServer(command, tmp_path, cluster.endpoints) as server:
        until(lambda: ports(client) == [server.port], "registration")
        (before,) = client.registry.get_instances("web")
        first = workers(server)
        server.process.send_signal(signal.SIGHUP)
        until(lambda: all(map(gone, first)), "the old workers exit")
        second = workers(server, excluding=first)
        os.kill(min(second), signal.SIGKILL)
        until(lambda: gone(min(second)), "the worker is replaced")
        workers(server)  # gunicorn loses a SIGTERM to a worker that has only just been forked
        (after,) = client.registry.get_instances("web")
        assert (after.id, after.lease) == (before.id, before.lease)

        server.stop()
        assert ports(client) == []
        assert "Traceback" not in server.log()


@pytest.mark.parametrize(
    "command",
    [SINGLE_UVICORN, pytest.param(UVICORN, marks=slow), pytest.param(GUNICORN, marks=slow)],
)
def test_registers_after_startup_and_serves_during_the_drain(
    command, cluster, client, tmp_path
) -> None:
    gate = tmp_path / "gate"
    gate.touch()
    variables = {"GATE": str(gate), "OPTIONS": '{"drain": 30}'}
    with WebServer(command, tmp_path, cluster.endpoints, **variables) as server:
        until(gate.with_suffix(".reached").exists, "the application is loading")
        time.sleep(0.3)  # gives a premature registration time to appear
        assert ports(client) == []
        gate.unlink()
        until(lambda: ports(client) == [server.port], "registration")

        with client.registry.watch("web", subscriber="slow") as watch:
            next(watch)
            watch._reader._acknowledges = False  # the drain lasts until this watch is closed
            # As systemd does. Workers get a second SIGTERM from their supervisor.
            server.signal_all(signal.SIGTERM)
            until(lambda: ports(client) == [], "deregistration")
            end = time.monotonic() + (0.5 if command == SINGLE_UVICORN else 2)
            while time.monotonic() < end:
                worker(server)
                time.sleep(0.05)
        server.wait()
        assert ports(client) == []


@pytest.mark.parametrize(
    "command",
    [
        f"uvicorn {APPS}:routed_app",
        *(
            pytest.param(f"{server} {APPS}:channels_app", marks=slow)
            for server in (
                "daphne",
                "uvicorn",
                "uvicorn --lifespan=off",
                "uvicorn --workers=2",
                "gunicorn -k uvicorn.workers.UvicornWorker",
                "gunicorn -k uvicorn.workers.UvicornWorker --preload",
            )
        ),
    ],
)
def test_registers_behind_a_protocol_router(command, cluster, client, tmp_path) -> None:
    variables = {"OPTIONS": '{"drain": 30}'}
    if "channels" in command:
        packages = libraries("channels", "channels==4.3.2", "daphne==4.2.3")
        variables["PYTHONPATH"] = os.pathsep.join([*on_path().values(), str(packages)])
    with WebServer(command, tmp_path, cluster.endpoints, **variables) as server:
        until(lambda: ports(client) == [server.port], "registration without a request")
        with client.registry.watch("web", subscriber="slow") as watch:
            next(watch)
            watch._reader._acknowledges = False  # the drain lasts until this watch is closed
            server.process.terminate()
            until(lambda: ports(client) == [], "deregistration")
            worker(server)
        server.wait()
        assert ports(client) == []


@pytest.mark.parametrize(
    "command",
    [
        f"gunicorn {APPS}:plain()",
        f"gunicorn --reuse-port {APPS}:plain()",
        SINGLE_UVICORN,
        pytest.param(GUNICORN, marks=slow),
        pytest.param(UVICORN, marks=slow),
        pytest.param(f"{SINGLE_UVICORN} --loop=asyncio", marks=slow),
        pytest.param(f"gunicorn -k uvicorn.workers.UvicornWorker {APPS}:plain_asgi()", marks=slow),
    ],
)
def test_blocked_worker_does_not_delay_deregistration(command, cluster, client, tmp_path) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as database,
        WebServer(command, tmp_path, cluster.endpoints) as server,
    ):
        until(lambda: ports(client) == [server.port], "registration")
        database.settimeout(within_s(10))
        with socket.create_connection(("127.0.0.1", server.port), within_s(10)) as request:
            request.sendall(b"GET /?%d HTTP/1.0\r\n\r\n" % database.getsockname()[1])
            with database.accept()[0]:
                time.sleep(0.1)  # a signal that precedes the worker's `recv` would be handled
                server.process.terminate()
                until(lambda: ports(client) == [], "deregistration")
                assert server.process.poll() is None
            assert b" 200 " in request.recv(100)
        server.wait()


@slow
@pytest.mark.parametrize(
    ("option", "number"),
    [
        ("--threads=2", signal.SIGQUIT),
        ("--max-requests=1", signal.SIGTERM),
        ("--reuse-port", signal.SIGQUIT),
    ],
)
def test_blocked_exiting_worker_lets_the_instance_expire(
    option, number, cluster, client, tmp_path
) -> None:
    command = f"gunicorn {option} --timeout=600 --graceful-timeout=600 {APPS}:plain()"
    with (
        socket.create_server(("127.0.0.1", 0)) as database,
        WebServer(command, tmp_path, cluster.endpoints, OPTIONS=SHORT_TTL) as server,
    ):
        until(lambda: ports(client) == [server.port], "registration")
        database.settimeout(within_s(10))
        with socket.create_connection(("127.0.0.1", server.port), within_s(10)) as request:
            request.sendall(b"GET /?%d HTTP/1.0\r\n\r\n" % database.getsockname()[1])
            with database.accept()[0]:
                server.process.send_signal(number)
                until(lambda: ports(client) == [], "expiry")
                assert server.process.poll() is None


def test_blocked_worker_deregisters_when_its_supervisor_is_killed(
    cluster, client, tmp_path
) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as database,
        WebServer(f"gunicorn --reuse-port {APPS}:plain()", tmp_path, cluster.endpoints) as server,
    ):
        until(lambda: ports(client) == [server.port], "registration")
        database.settimeout(within_s(10))
        with socket.create_connection(("127.0.0.1", server.port), within_s(10)) as request:
            request.sendall(b"GET /?%d HTTP/1.0\r\n\r\n" % database.getsockname()[1])
            with database.accept()[0]:
                server.process.kill()
                until(lambda: ports(client) == [], "deregistration")


def test_signal_to_a_child_of_the_worker_is_no_shutdown(cluster, client, tmp_path) -> None:
    with WebServer(f"gunicorn {APPS}:forking()", tmp_path, cluster.endpoints) as server:
        until(lambda: ports(client) == [server.port], "registration")
        before = worker(server)
        time.sleep(2)  # gives a mistaken handover time to end
        assert (ports(client), worker(server)) == ([server.port], before)
        server.stop()
        assert ports(client) == []


@pytest.mark.parametrize(
    ("result", "remaining_s"),
    [
        (Mock(acknowledged=AckSummary(False, 0, waited_s=2.0)), DRAIN_S - 2.0),
        (KvError("timed out", outcome=Outcome.UNKNOWN), DRAIN_S),
        (KvError("refused", outcome=Outcome.NOT_APPLIED), 0.0),
    ],
)
def test_drain_begins_with_the_removal(result, remaining_s) -> None:
    registration = WorkerRegistration(Mock(), "web", {})
    registration._registrations = [Mock(deregister=Mock(side_effect=[result]))]
    with patch("kvstore.integrations.serving.worker.time") as clock:
        (request,) = registration._registrations
        clock.monotonic = lambda: 8.0 if request.deregister.called else 0.0  # a failover
        registration._drain(Mock())
    clock.sleep.assert_called_once_with(remaining_s)


@slow
def test_old_workers_serve_during_a_slow_reload(cluster, client, tmp_path) -> None:
    gate = tmp_path / "gate"
    variables = {"GATE": str(gate), "OPTIONS": SHORT_TTL}
    with WebServer(GUNICORN, tmp_path, cluster.endpoints, **variables) as server:
        until(lambda: ports(client) == [server.port], "registration")
        old = workers(server)
        gate.touch()
        server.process.send_signal(signal.SIGHUP)
        end = time.monotonic() + 6  # longer than the TTL and grace period
        while time.monotonic() < end:
            assert worker(server) in old
            assert ports(client) == [server.port]
            time.sleep(0.1)
        gate.unlink()
        until(lambda: all(map(gone, old)), "the old workers exit")
        assert ports(client) == [server.port]


@slow
def test_recycled_workers_keep_the_instance_until_all_are_killed(cluster, client, tmp_path) -> None:
    command = f"gunicorn -w1 --max-requests=2 {APPS}:plain()"
    with WebServer(command, tmp_path, cluster.endpoints, OPTIONS=SHORT_TTL) as server:
        until(lambda: ports(client) == [server.port], "registration")
        (before,) = client.registry.get_instances("web")
        seen = set()
        end = time.monotonic() + 6  # longer than the TTL and grace period
        while time.monotonic() < end:
            seen.add(worker(server))
            assert [each.lease for each in client.registry.get_instances("web")] == [before.lease]
            time.sleep(0.2)
        assert len(seen) > 2
        server.kill()
        until(lambda: ports(client) == [], "expiry")


@slow
@pytest.mark.parametrize("command", [GUNICORN, UVICORN, SINGLE_UVICORN])
def test_ctrl_c_deregisters(command, cluster, client, tmp_path) -> None:
    with WebServer(command, tmp_path, cluster.endpoints) as server:
        until(lambda: ports(client) == [server.port], "registration")
        server.signal_all(signal.SIGINT)
        server.wait()
        assert ports(client) == []


@slow
def test_starts_and_stops_while_the_registry_is_down(tmp_path) -> None:
    with TemporaryCluster() as cluster:
        (member,) = cluster.members
        member.kill()
        with WebServer(GUNICORN, tmp_path, cluster.endpoints, OPTIONS='{"drain": 1}') as server:
            until(lambda: "registration of" in server.log(), "a warning")
            worker(server)
            member.start()
            member.wait_ready()
            client = cluster.client()
            until(lambda: ports(client) == [server.port], "registration")
            member.kill()
            server.stop()
            assert server.process.returncode == 0
            assert "failed to deregister" in server.log()


@slow
def test_each_listening_address_is_an_instance(cluster, client, tmp_path) -> None:
    command = f"{GUNICORN} --bind=127.0.0.1:0 --bind=unix:{tmp_path}/socket"
    with WebServer(command, tmp_path, cluster.endpoints) as server:
        until(lambda: len(ports(client)) == 2, "two instances")
        assert server.port in ports(client)
        server.stop()
        assert ports(client) == []


def test_does_nothing_outside_a_server(caplog) -> None:
    """As in a management command, or with a framework's test client."""
    before = signal.getsignal(signal.SIGTERM)
    app = wsgi.RegistrationMiddleware(lambda *_: [b"body"], "web", endpoints="127.0.0.1:1")
    assert not caplog.messages
    assert app({}, print) == app({}, print) == [b"body"]
    assert caplog.text.count("service web is not registered") == 1
    assert signal.getsignal(signal.SIGTERM) == before
    assert "kvstore-registration" not in [each.name for each in threading.enumerate()]


@pytest.mark.parametrize("module", [asgi, wsgi])
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"service": "Pay_ment"}, "not a DNS label"),
        ({"service": "web", "prot": 80}, "unknown option 'prot'"),
        ({"service": "web", "port": "80"}, "invalid port='80'"),
        ({"service": "web", "ttl": 0}, "invalid ttl=0"),
        ({"service": "web", "endpoints": ""}, "no endpoint"),
    ],
)
def test_rejects_invalid_options(module, options, message) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        module.RegistrationMiddleware(print, **options)
