"""Tests agentless checks on real members: assignment, results, handover and target restrictions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import aiohttp  # noqa: F401 - preloaded so that the first check does not time out
import pytest

from kvstore.model.checks.spec import Check, HttpProbe, TcpProbe
from kvstore.model.checks.target_policy import network
from kvstore.model.instances import Instance, Status, encode
from kvstore.model.limits import VALUE_BYTES_MAX
from kvstore.model.names import (
    InstanceName,
)
from kvstore.registry import limits
from kvstore.registry.health.checker import HealthChecker
from kvstore.registry.registry import Registry
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import (
    PAYMENT,
    Observer,
    RegistryCluster,
    payment,
    registry_cluster,
)

LOOPBACK = tuple(map(network, ("127.0.0.0/8", "::1/128")))


@pytest.fixture(autouse=True)
def quick() -> Iterator[None]:
    """Shortens the time until a failed checker is detected."""
    with patch.object(limits, "CHECKER_TTL_S", 1):
        yield


class Service:
    """An HTTP target that responds with `status` and counts requests."""

    def __init__(self) -> None:
        self.status = 200
        self.body = "hello"
        self.requests = 0
        self.port = 0
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._answer, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.requests += 1
        head = f"HTTP/1.1 {self.status} Test Status\r\nContent-Length: {len(self.body)}\r\n"
        if await reader.readline():
            writer.write(f"{head}Connection: close\r\n\r\n{self.body}".encode())
        writer.close()


@asynccontextmanager
async def service() -> AsyncIterator[Service]:
    cluster = Service()
    await cluster.start()
    try:
        yield cluster
    finally:
        await cluster.stop()


def checked(port: int, number: int = 1, *, ttl_s: int = 3, **fields: object) -> Instance:
    """Returns a loopback instance with a 1 s HTTP check that is DOWN after two failures."""
    check = Check(HttpProbe("/"), interval_s=1.0, timeout_s=0.9, unhealthy_after=2)
    more = {"address": "127.0.0.1", "ports": {"http": port}, "checks": (check,), **fields}
    return payment(number, ttl_s=ttl_s, grace_s=5)._replace(**more)


def health_checker(registry: Registry) -> HealthChecker:
    assert registry.health_checker is not None
    return registry.health_checker


async def ready(cluster: RegistryCluster) -> None:
    """Waits until every member sees all three checkers."""
    await until_async(
        lambda: all(len(each.catalog.checkers) == 3 for each in cluster.registries.values())
    )


def find(registry: Registry, number: int = 1) -> Instance | None:
    entry = registry.catalog.entry(InstanceName(*PAYMENT, f"payment-{number}"))
    return entry.instance if entry is not None else None


def status(registry: Registry, number: int = 1) -> Status | None:
    instance = find(registry, number)
    return instance.status if instance is not None else None


def why(registry: Registry) -> str:
    instance = find(registry)
    return instance.reason.text if instance is not None else ""


@pytest.mark.integration
@on_loop
async def test_one_member_checks_and_sends_the_heartbeats(tmp_path: Path) -> None:
    async with (
        service() as server,
        registry_cluster(tmp_path, "a", "b", "c", check_networks=LOOPBACK) as cluster,
    ):
        await ready(cluster)
        leader = await cluster.leader()
        seen = Observer(leader)
        await leader.service.register(checked(server.port, ttl_s=1))
        name = InstanceName(*PAYMENT, "payment-1")
        await until_async(lambda: server.requests >= 1)
        await until_async(lambda: (find(leader) or payment(1)).check)
        instance = find(leader)
        assert instance is not None
        assert instance.check is not None
        assert instance.check["results"]["http"]["output"] == "HTTP 200 Test Status\nhello"
        started = server.requests
        await asyncio.sleep(2.5)  # more than twice its TTL
        assert started + 1 <= server.requests <= started + 4, (
            "exactly one member must probe, once a second"
        )
        owners = [
            each
            for each in cluster.registries.values()
            if name in health_checker(each)._assignments
        ]
        assert len(owners) == 1
        assert "unhealthy" not in seen.events()

        server.status = 503
        await until_async(lambda: status(leader) is Status.DOWN)
        down = find(leader)
        assert down is not None
        assert down.reason == ("check_failed", "http: HTTP 503 Test Status")
        assert not down.silent
        server.status = 429
        await until_async(lambda: status(leader) is Status.DEGRADED)
        server.status = 200
        await until_async(lambda: status(leader) is Status.UP)
        await server.stop()
        await until_async(lambda: status(leader) is Status.DOWN)
        removed = find(leader)
        assert removed is not None
        assert removed.reason.text == "http: connection refused"

        # An identical registration preserves the check results.
        await leader.service.register(checked(server.port, ttl_s=1))
        assert status(leader) is Status.DOWN
        await leader.service.deregister(name)
        await until_async(
            lambda: (
                not any(health_checker(each)._assignments for each in cluster.registries.values())
            )
        )


@pytest.mark.integration
@pytest.mark.parametrize("crash", [True, False])
def test_handover(tmp_path: Path, crash: bool) -> None:
    """After a crash or a stop, another member resumes the heartbeats before they expire."""

    @on_loop
    async def go() -> None:
        names = ("a", "b", "c")
        async with (
            service() as server,
            registry_cluster(tmp_path, *names, check_networks=LOOPBACK) as cluster,
        ):
            await ready(cluster)
            follower = await cluster.follower()
            mine = 0
            for number in range(1, 9):
                requested = checked(server.port, number)
                await follower.service.register(requested)
                await until_async(
                    lambda name=requested.name: any(  # type: ignore[misc]
                        name in health_checker(each)._assignments
                        for each in cluster.registries.values()
                    )
                )
                mine = len(health_checker(follower)._assignments)
            assert mine, "the member must be assigned some of the eight"
            others = [each for each in cluster.registries.values() if each is not follower]
            seen = Observer(others[0])
            loop = asyncio.get_running_loop()
            started = loop.time()
            if crash:
                # Simulate a crash: the member disappears first, and its tasks stop afterward.
                await follower.member.stop()
                await health_checker(follower).stop()
            else:
                await follower.stop()

            def shared_out() -> bool:
                return sum(len(health_checker(each)._assignments) for each in others) == 8

            await until_async(shared_out)
            took_s = loop.time() - started
            assert took_s < (4.0 if crash else 1.5)
            await asyncio.sleep(3.5)  # longer than the TTL
            assert "unhealthy" not in seen.events()
            assert all(status(others[0], number) is Status.UP for number in range(1, 9))
            server.status = 500
            for number in range(1, 9):
                await until_async(lambda number=number: status(others[0], number) is Status.DOWN)  # type: ignore[misc]

    go()


@on_loop
async def test_a_target_that_is_not_allowed_is_never_connected_to(tmp_path: Path) -> None:
    elsewhere = (network("10.0.0.0/8"),)
    async with (
        service() as server,
        registry_cluster(tmp_path, "a", check_networks=elsewhere) as cluster,
    ):
        leader = await cluster.leader()
        await until_async(lambda: leader.catalog.checkers)
        await leader.service.register(checked(server.port))
        target = f"[::ffff:127.0.0.1]:{server.port}"
        tcp = Check(TcpProbe(target), interval_s=1.0, timeout_s=0.9, unhealthy_after=1)
        await leader.service.register(checked(server.port, 2, checks=(tcp,)))
        await until_async(lambda: status(leader, 1) is status(leader, 2) is Status.DOWN)
        instance = find(leader)
        assert instance is not None
        assert "outside the networks that checks may reach" in instance.reason.text
        assert server.requests == 0


@on_loop
async def test_starting_instance_is_up_once_every_check_passes(tmp_path: Path) -> None:
    async with (
        service() as server,
        registry_cluster(tmp_path, "a", check_networks=LOOPBACK) as cluster,
    ):
        server.status = 500
        leader = await cluster.leader()
        await until_async(lambda: leader.catalog.checkers)
        http = Check(HttpProbe("/"), interval_s=1.0, timeout_s=0.9)
        tcp = Check(TcpProbe(), interval_s=1.0, timeout_s=0.9)
        requested = checked(server.port, checks=(http, tcp), reported=Status.STARTING)
        await leader.service.register(requested)
        before = server.requests
        await until_async(lambda: server.requests >= before + 4)
        assert status(leader) is Status.STARTING, "only one of two checks has passed"
        await until_async(lambda: "http: HTTP 500 Test Status" in why(leader))
        server.status = 404
        await until_async(lambda: "http: HTTP 404 Test Status" in why(leader))
        assert status(leader) is Status.STARTING
        server.status = 200
        await until_async(lambda: status(leader) is Status.UP)


@pytest.mark.integration
@on_loop
async def test_the_result_of_a_replaced_check_is_not_stored(tmp_path):
    async with (
        service() as old,
        service() as new,
        registry_cluster(tmp_path, "a", check_networks=LOOPBACK) as cluster,
    ):
        registry = await cluster.leader()
        await until_async(lambda: registry.catalog.checkers)
        await registry.service.register(checked(old.port, ttl_s=60))
        await until_async(lambda: find(registry).check)
        with patch.object(HealthChecker, "_rebalance"):  # the checker notices the change late
            await registry.service.register(checked(new.port, ttl_s=60))
            old.status, old.requests = 500, 0
            await until_async(lambda: old.requests >= 3)
            assert status(registry) is Status.UP
        new.status = 500
        await until_async(lambda: status(registry) is Status.DOWN)


@pytest.mark.parametrize(("room_bytes", "has_output"), [(0, False), (500, False), (5000, True)])
@on_loop
async def test_status_changes_even_if_the_output_does_not_fit(
    tmp_path: Path, room_bytes: int, has_output: bool
) -> None:
    async with (
        service() as server,
        registry_cluster(tmp_path, "a", check_networks=LOOPBACK) as cluster,
    ):
        registry = cluster.registries["a"]
        await until_async(lambda: registry.catalog.checkers)
        await registry.service.register(checked(server.port, extra={"other": ""}))
        await until_async(lambda: status(registry) is Status.UP and find(registry).check)
        padding = "y" * (VALUE_BYTES_MAX - room_bytes - len(encode(find(registry))))
        await registry.service.update(
            find(registry).name, lambda instance, _: instance._replace(extra={"other": padding})
        )
        server.body = "x" * 2000
        for server.status, expected in ((500, Status.DOWN), (200, Status.UP), (500, Status.DOWN)):
            await asyncio.sleep(4)
            assert status(registry) is expected
            assert (server.body in find(registry).results["http"]["output"]) is has_output
        revision = registry.catalog.entry(find(registry).name).revision
        await asyncio.sleep(4)
        assert registry.catalog.entry(find(registry).name).revision == revision
