"""Tests for deriving registrations from container labels, ports and networks."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from kvstore.agent.config import ConfigError, ServiceConfig
from kvstore.agent.containers import processes
from kvstore.agent.containers.agent import ContainersAgent
from kvstore.agent.containers.container import Container, read_container, signal_number
from kvstore.agent.containers.engine import Engine, EngineError, Event, socket_path
from kvstore.agent.containers.labels import Host, services_of
from kvstore.agent.containers.reconciler import ContainerReconciler
from kvstore.base.tasks import cancel_and_wait
from kvstore.client.registry import Instance
from kvstore.model.checks.spec import HttpProbe
from kvstore.model.checks.thresholds import CheckStatus
from tests.support.event_loops import run_simulated
from tests.support.external.fake_engine import FakeEngine, container_info
from tests.unit.agent import test_registration

HOST = Host(address="10.0.0.5", zone="a")
WEB = {"kvstore.service": "web"}


class Cluster(test_registration.Cluster):
    async def get_instances(self, *_: Any, **__: Any) -> list[Instance]:
        return []


def services(labels: dict[str, str], host: Host = HOST, **options: Any) -> list[ServiceConfig]:
    found, problems = services_of(
        read_container(container_info("shop-web-1", labels, **options)), host
    )
    assert not problems
    return found


def problem(labels: dict[str, str], host: Host = HOST, **options: Any) -> str:
    found, problems = services_of(
        read_container(container_info("shop-web-1", labels, **options)), host
    )
    assert not found
    (message,) = problems
    start = "cannot register container shop-web-1: "
    assert message.startswith(start)
    return message.removeprefix(start)


def test_all_labels() -> None:
    labels = {
        "kvstore.service": "payment",
        "kvstore.port": "http=8080, admin=9090",
        "kvstore.namespace": "shop",
        "kvstore.zone": "b",
        "kvstore.region": "eu",
        "kvstore.version": "1.10",
        "kvstore.weight": "3",
        "kvstore.tags": "blue, v1,",
        "kvstore.meta.team": "pay",
        "kvstore.meta.a.b": "c",
        "kvstore.check.http": "/health",
        "kvstore.check.interval": "5s",
    }
    (one,) = services(labels)
    assert (one.namespace, one.service, one.zone, one.region) == ("shop", "payment", "b", "eu")
    assert (one.version, one.weight, one.tags) == ("1.10", 3, ("blue", "v1"))
    assert one.metadata == {"container": "shop-web-1", "team": "pay", "a.b": "c"}
    assert (one.address, one.ports) == ("172.17.0.2", {"http": 8080, "admin": 9090})
    (check,) = one.checks
    assert (check.probe, check.interval_s) == (HttpProbe("/health"), 5.0)


def test_two_services_of_one_container() -> None:
    web, admin = sorted(
        services({"kvstore.web.port": "80", "kvstore.x.port": "90", "kvstore.x.service": "admin"}),
        key=lambda each: each.port,
    )
    assert (web.service, web.port, admin.service, admin.port) == ("web", 80, "admin", 90)
    assert web.id != admin.id


def test_id_does_not_depend_on_the_host_port() -> None:
    first, then = (services(WEB, published={"80/tcp": f"0.0.0.0:{port}"})[0] for port in (1, 2))
    assert first.id == then.id == "web-aac91a707528-80"
    assert (first.port, then.port) == (1, 2)


@pytest.mark.parametrize(
    ("options", "host", "expected"),
    [
        # A published port uses the host's address, or the address that it is bound to.
        ({"published": {"80/tcp": "0.0.0.0:8080"}}, HOST, ("10.0.0.5", 8080)),
        ({"published": {"80/tcp": "10.9.9.9:8080"}}, HOST, ("10.9.9.9", 8080)),
        ({"published": {"80/tcp": "::1:8080", "81/tcp": ":81"}}, HOST, ("10.0.0.5", 81)),
        ({"published": {"80/tcp": ":8080"}, "exposed": ["443/tcp"]}, HOST, ("10.0.0.5", 8080)),
        # Unpublished ports and those published on loopback use the container's address.
        ({"exposed": ["80/tcp", "80/udp"]}, HOST, ("172.17.0.2", 80)),
        ({"published": {"80/tcp": "127.0.0.1:8080"}}, HOST, ("172.17.0.2", 80)),
        # With --network, published ports are ignored.
        (
            {"published": {"80/tcp": ":8080"}, "networks": {"a": "10.1.0.2", "b": "10.2.0.2"}},
            Host(network="b"),
            ("10.2.0.2", 80),
        ),
        ({"exposed": ["80/tcp"], "network_mode": "host"}, HOST, ("10.0.0.5", 80)),
    ],
)
def test_registered_address(options: Any, host: Host, expected: tuple[str, int]) -> None:
    (one,) = services(WEB, host, **options)
    assert (one.address, one.port) == expected


@pytest.mark.parametrize(
    ("labels", "options", "host", "message"),
    [
        (WEB, {}, HOST, "it exposes no port; set the label kvstore.port=NUMBER"),
        (
            WEB,
            {"exposed": ["80/tcp", "443/tcp"]},
            HOST,
            "it has several ports (80, 443); set the label kvstore.port=NUMBER",
        ),
        ({"kvstore.port": "80"}, {}, HOST, "missing label kvstore.service=NAME"),
        (
            {**WEB, "kvstore.prot": "80"},
            {},
            HOST,
            (
                "unknown label kvstore.prot; supported labels: service, port, namespace, zone, "
                "region, version, weight, tags, check.http, check.interval, meta.NAME"
            ),
        ),
        (
            {"kvstore.web.port": "eighty"},
            {},
            HOST,
            (
                "invalid label kvstore.web.port: invalid port 'eighty': use a form like 8080 or "
                "http=8080"
            ),
        ),
        (
            {**WEB, "kvstore.weight": "-1"},
            {"exposed": ["1/tcp"]},
            HOST,
            "invalid label kvstore.weight: '-1' is not a number from 0 to 65535",
        ),
        (
            {**WEB, "kvstore.check.http": "http://10.0.0.9/"},
            {"exposed": ["1/tcp"]},
            HOST,
            "invalid label kvstore.check.http: 'http://10.0.0.9/' is not a path such as /health",
        ),
        (
            {"kvstore.Web_App.port": "80"},
            {},
            HOST,
            "invalid name 'Web_App': use up to 63 lowercase letters, digits and inner hyphens",
        ),
        (
            WEB,
            {"exposed": ["80/tcp"], "networks": {"a": "10.1.0.2", "b": "10.2.0.2"}},
            HOST,
            "it is on the networks a, b; publish its port, or start the agent with --network",
        ),
        (
            WEB,
            {"exposed": ["80/tcp"]},
            Host(network="shop"),
            "it is not on the network shop; it is on the network bridge",
        ),
        (
            WEB,
            {"exposed": ["80/tcp"], "network_mode": "host"},
            Host(network="shop"),
            "it uses the host network; start the agent with --address",
        ),
    ],
)
def test_invalid_labels_are_reported(labels: Any, options: Any, host: Host, message: str) -> None:
    assert problem(labels, host, **options) == message


def test_invalid_service_does_not_affect_the_others() -> None:
    data = container_info("a", {"kvstore.web.port": "80", "kvstore.admin.port": "x"})
    found, problems = services_of(read_container(data), HOST)
    assert [each.service for each in found] == ["web"]
    assert len(problems) == 1


def test_port_ranges() -> None:
    exposed = ["8080/tcp", "9000-9999/tcp"]
    (found,) = services({**WEB, "kvstore.port": "8080"}, exposed=exposed)
    assert (found.address, found.port) == ("172.17.0.2", 8080)
    assert problem(WEB, exposed=exposed).startswith("it has several ports (8080, 9000-9999);")
    (found,) = services({**WEB, "kvstore.port": "81"}, published={"80-82/tcp": ":7000-7002"})
    assert (found.address, found.port) == ("10.0.0.5", 7001)
    published = {"80-82/udp": ":7000-7002", "81/tcp": ":6001"}
    (found,) = services({**WEB, "kvstore.port": "81"}, published=published)
    assert found.port == 6001
    assert "(1-6, 9)" in problem(WEB, exposed=["2-3/udp", "1-5/tcp", "9/tcp", "4-6/tcp"])


def test_label_without_effect_is_reported() -> None:
    info = container_info("c", {**WEB, "kvstore.check.interval": "5s"}, exposed=["80/tcp"])
    (_,), (message,) = services_of(read_container(info), HOST)
    assert message.startswith("ignoring the label check.interval of service web in container c")


def test_container_that_cannot_be_inspected_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def go(id_: str) -> None:
        async with AsyncExitStack() as stack:
            engine = Engine(str(tmp_path / "s"))
            stack.push_async_callback(engine.close)
            reconciler = ContainerReconciler(
                id_, engine, HOST, cast("Any", None), cast("Any", None)
            )
            for _ in range(2):
                asyncio.get_running_loop().call_soon(reconciler.schedule)
                assert await reconciler.step()

    with closing(FakeEngine(tmp_path / "s")) as fake:
        fake.start()
        id_ = fake.run("c", WEB, exposed=["http/tcp"])
        asyncio.run(go(id_))
    (message,) = [each.message for each in caplog.records if each.levelname == "ERROR"]
    assert message.startswith(f"cannot inspect container {id_[:12]}: ")
    assert "invalid port 'http/tcp'" in message


def test_state_and_health() -> None:
    data = container_info("a", WEB, health="unhealthy", stop_signal="SIGQUIT")
    data["State"]["Health"]["Log"] = [{"Output": "old"}, {"Output": "refused"}]
    one = read_container(data)
    assert (one.health, one.health_output) == (CheckStatus.DOWN, "refused")
    assert (one.running, one.stop_signal) == (True, signal.SIGQUIT)
    data["State"]["Paused"] = True
    assert read_container(data).health_output == "paused"
    data["State"]["Restarting"] = True
    assert not read_container(data).running


@pytest.mark.parametrize(
    ("written", "number"),
    [("15", 15), ("SIGTERM", 15), ("quit", 3), ("SIGRTMIN+3", 37), ("RTMAX-1", 63), ("odd", 0)],
)
def test_signals(written: str, number: int) -> None:
    assert signal_number(written) == number


def test_socket_path() -> None:
    assert socket_path("unix:///run/podman.sock") == socket_path("/run/podman.sock")
    with pytest.raises(ConfigError, match="not a Unix socket"):
        socket_path("tcp://10.0.0.1:2375")


@pytest.mark.parametrize(("stop_timeout", "resumes_after_s"), [(None, 300), (900, 900), (-1, None)])
def test_container_that_survives_its_stop_signal_is_resumed(
    stop_timeout: int | None, resumes_after_s: int | None
) -> None:
    data = container_info("a", WEB, exposed=["80/tcp"])
    data["Config"]["StopTimeout"] = stop_timeout
    cluster = Cluster()

    class Engine:
        async def container(self, _: str) -> Container:
            return read_container(data)

    async def go() -> None:
        reconciler = ContainerReconciler(
            "a", cast("Any", Engine()), HOST, cast("Any", cluster), cast("Any", None)
        )
        task = asyncio.create_task(reconciler.step())
        await asyncio.sleep(1)
        reconciler.on_signal(signal.SIGTERM)
        await asyncio.sleep((resumes_after_s or 5_000) - 1)
        assert non_heartbeat_calls(cluster) == [
            "register UP",
            "DRAINING: container received its stop signal SIGTERM",
        ]
        await asyncio.sleep(2)
        back = ["UP: container is still running after SIGTERM"] if resumes_after_s else []
        assert non_heartbeat_calls(cluster)[2:] == back
        task.cancel()
        await reconciler.release()

    run_simulated(go())


@pytest.mark.parametrize("exited", [False, True])
def test_failed_inspection_is_retried_and_deregisters_only_after_an_exit(exited: bool) -> None:
    cluster, engine = Cluster(), AsyncMock()
    engine.container.return_value = read_container(container_info("a", WEB, exposed=["80/tcp"]))

    async def go() -> None:
        reconciler = ContainerReconciler("a", engine, HOST, cast("Any", cluster), cast("Any", None))

        async def run() -> None:
            while await reconciler.step():
                pass

        task = asyncio.create_task(run())
        await asyncio.sleep(1)
        engine.container.side_effect = EngineError("timed out")
        reconciler.schedule(exited=exited)
        await asyncio.sleep(1)
        assert (cluster.instance is None) == exited
        engine.container.side_effect = None  # as after a restart
        await asyncio.sleep(2)
        assert cluster.instance is not None
        task.cancel()
        await reconciler.release()

    run_simulated(go())


def test_weight_with_thousands_of_digits() -> None:
    labels = {**WEB, "kvstore.weight": "9" * 5000}
    assert "is not a number from 0 to" in problem(labels, exposed=["80/tcp"])


def non_heartbeat_calls(cluster: Cluster) -> list[str]:
    return [call for call in cluster.calls if call != "heartbeat"]


@pytest.mark.patches
@pytest.mark.parametrize("is_visible", [True, False])
def test_process_is_watched_while_the_engine_is_down(
    is_visible: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = container_info("a", WEB, exposed=["80/tcp"])
    data["State"]["Pid"] = 7
    (groups := tmp_path / "7" / "cgroup").parent.mkdir()
    groups.write_text(f"0::/system.slice/docker-{data['Id']}.scope" if is_visible else "0::/")
    monkeypatch.setattr(processes, "_PROC", tmp_path)
    cluster, engine, outage = Cluster(), AsyncMock(), asyncio.Event()
    engine.labeled.return_value = [data["Id"]]
    engine.container.return_value = read_container(data)

    @asynccontextmanager
    async def events() -> AsyncIterator[Any]:
        if outage.is_set():
            raise EngineError("connection refused")
        yield events_until_outage()

    async def events_until_outage() -> AsyncIterator[Event]:
        await outage.wait()
        yield Event("", "")

    engine.events = events

    async def go() -> None:
        agent = ContainersAgent(engine, HOST, cast("Any", SimpleNamespace(registry=cluster)))
        task = asyncio.create_task(agent._work())
        await asyncio.sleep(1)
        engine.labeled.side_effect = engine.container.side_effect = EngineError("refused")
        outage.set()
        await asyncio.sleep(100)
        assert non_heartbeat_calls(cluster) == ["register UP"]
        groups.unlink()
        await asyncio.sleep(3)
        assert (cluster.instance is None) == is_visible
        await cancel_and_wait(task)
        await agent._shut_down()

    run_simulated(go())
