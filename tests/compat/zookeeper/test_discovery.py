"""Tests service discovery with Curator, Spring Cloud ZooKeeper and Dubbo, and that their instances
and the registry's are visible to each other."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.compat.test_spring_boot import application
from tests.support.ports import free_ports
from tests.support.third_party import kill_each
from tests.support.time_limits import until
from tests.support.zookeeper.apps import ZooKeeperCluster, java, kazoo, program, zookeeper_cluster

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]

LOOPBACK = "127.0.0.1"


@pytest.fixture
def members(tmp_path: Path) -> Iterator[ZooKeeperCluster]:
    with zookeeper_cluster(tmp_path) as running:
        yield running


def await_instances(members: ZooKeeperCluster, host: str, *ports: int) -> None:
    """Waits until Consul's API and DNS list exactly these instances of `payment`."""
    expected = {(host, port) for port in ports}
    until(lambda: members.in_consul("payment") == expected, f"Consul's API lists {expected}")
    until(lambda: members.in_dns("payment") == set(ports), f"DNS lists {ports}")


def test_curator_service_discovery(members: ZooKeeperCluster, tmp_path: Path) -> None:
    command = [*java("curator", "UseDiscovery"), members.hosts]
    with (
        program([*command, "8001"], tmp_path / "first.log") as first,
        program([*command, "8002"], tmp_path / "second.log") as second,
    ):
        both = ("127.0.0.1:8001", "127.0.0.1:8002")
        until(lambda: first.sees(*both) and second.sees(*both), "they discover each other")
        await_instances(members, LOOPBACK, 8001, 8002)

        kill_each(members.cluster)
        await_instances(members, LOOPBACK, 8001, 8002)
        with Client(members.cluster.endpoints) as client:
            with client.registry.register("payment", address=LOOPBACK, port=8003, drain=0):
                until(lambda: first.sees(*both, "127.0.0.1:8003"), "the native instance appears")
                await_instances(members, LOOPBACK, 8001, 8002, 8003)
            until(lambda: first.sees(*both), "the native instance disappears")

        second.process.kill()
        until(lambda: first.sees(both[0]), "the killed instance's session expires")
        await_instances(members, LOOPBACK, 8001)


def test_spring_cloud_zookeeper(members: ZooKeeperCluster, tmp_path: Path) -> None:
    settings: dict[str, object] = {
        "spring.cloud.zookeeper.connect-string": members.hosts,
        "spring.cloud.zookeeper.discovery.instance-host": LOOPBACK,
        "spring.config.import": "zookeeper:",
    }
    with kazoo(members.hosts) as zookeeper:
        zookeeper.create("/config/orders/greeting", b"hello", makepath=True)
    with (
        application("orders", settings, tmp_path, "spring-zookeeper") as orders,
        application("payment", settings, tmp_path, "spring-zookeeper") as payment,
    ):
        until(lambda: orders.request("/ask/payment") == "payment", "orders discovers payment", 60)
        assert orders.request("/greeting") == "hello"
        await_instances(members, LOOPBACK, payment.port)

        # Calls can fail meanwhile: Curator deletes and creates its node whenever it reconnects.
        kill_each(members.cluster)
        until(lambda: orders.request("/ask/payment") == "payment", "orders finds payment again")
        await_instances(members, LOOPBACK, payment.port)

        with kazoo(members.hosts) as zookeeper:
            zookeeper.retry(zookeeper.set, "/config/orders/greeting", b"welcome")
        until(lambda: orders.request("/greeting") == "welcome", "the property is refreshed")

        with Client(members.cluster.endpoints) as client:
            with client.registry.register("native", address=LOOPBACK, port=payment.port, drain=0):
                until(lambda: orders.request("/ask/native") == "payment", "orders discovers native")
            until(lambda: not orders.request("/ask/native"), "orders sees the deregistration")

        payment.process.terminate()
        payment.process.wait(60)
        await_instances(members, LOOPBACK)


@pytest.mark.parametrize("mode", ["instance", "interface", "all"])
def test_dubbo(mode: str, members: ZooKeeperCluster, tmp_path: Path) -> None:
    """Dubbo 3 registers application instances, interface URLs as Dubbo 2 did, or both."""
    # Dubbo binds all interfaces if given a loopback address, but not if given a name for one.
    host, hosts_file = "payment.test", tmp_path / "hosts"
    hosts_file.write_text(f"{LOOPBACK} localhost {host} {socket.gethostname()}\n")
    options = (
        f"-Djdk.net.hosts.file={hosts_file}",
        f"-Duser.home={tmp_path}",
        "-Ddubbo.network.interface.ignored=.*",
        "-Dorg.slf4j.simpleLogger.log.org.apache.dubbo.common.utils.NetUtils=error",
        f"-Ddubbo.application.register-mode={mode}",
    )
    command = [*java("dubbo", "shop.UseDubbo", *options), f"zookeeper://{members.hosts}"]
    one, two = free_ports(2)
    with ExitStack() as stack:
        first = stack.enter_context(program([*command, host, str(one)], tmp_path / "first.log"))
        orders = stack.enter_context(program(command, tmp_path / "orders.log"))
        until(lambda: first.output() and orders.sees(str(one)), "the provider answers", 60)
        await_instances(members, host, one)

        kill_each(members.cluster)
        with (
            Client(members.cluster.endpoints) as client,
            client.registry.register("payment", address=host, port=9, drain=0),
        ):
            # An instance without Dubbo's metadata must not disturb the consumer.
            await_instances(members, host, one, 9)
            second = stack.enter_context(program([*command, host, str(two)], tmp_path / "two.log"))
            until(lambda: second.output() and orders.sees(str(one), str(two)), "both answer", 60)
        await_instances(members, host, one, two)

        first.process.terminate()
        until(lambda: orders.sees(str(two)), "only the second provider answers", 60)
        await_instances(members, host, two)
