"""Tests service discovery between Spring Boot applications through the Consul and Eureka APIs."""

from __future__ import annotations

import signal
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.consul.registries import Registries, registries
from tests.support.ports import free_ports
from tests.support.third_party import build, cached_build, kill_each, kill_the_leader, started
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]


def consul_settings(_members: Registries, address: str) -> dict[str, object]:
    """Returns the settings for Consul, where the members run the health checks."""
    host, port = address.split(":")
    return {
        "eureka.client.enabled": "false",
        "spring.cloud.consul.host": host,
        "spring.cloud.consul.port": port,
        "spring.cloud.consul.discovery.hostname": "127.0.0.1",
        "spring.cloud.consul.discovery.health-check-path": "/name",
        "spring.cloud.consul.discovery.health-check-interval": "1s",
    }


def eureka_settings(members: Registries, _address: str) -> dict[str, object]:
    """Returns the settings for Eureka, with a heartbeat and a registry fetch every second."""
    return {
        "spring.cloud.consul.enabled": "false",
        "eureka.client.service-url.defaultZone": members.eureka_urls(),
        "eureka.client.registry-fetch-interval-seconds": 1,
        "eureka.instance.hostname": "127.0.0.1",
        "eureka.instance.ip-address": "127.0.0.1",
        "eureka.instance.lease-renewal-interval-in-seconds": 1,
    }


@dataclass
class Application:
    """A running Spring Boot application."""

    process: subprocess.Popen[str]
    port: int
    log: Path

    def request(self, path: str) -> str:
        """Sends a request and returns the body, or an empty string on an error."""
        assert self.process.poll() is None, self.log.read_text()[-4_000:]
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=10) as page:
                return str(page.read().decode())
        except OSError:
            return ""


@contextmanager
def application(
    name: str, settings: dict[str, object], directory: Path, sources: str = "spring"
) -> Iterator[Application]:
    """Runs the application on the loopback interface, without external DNS lookups."""

    def make(source_dir: Path) -> None:
        build(source_dir, "mvn", "-q", "-B", "package")

    java, jar = require("java"), cached_build(sources, make) / "target" / "shop.jar"
    (port,) = free_ports(1)
    settings = {
        "server.address": "127.0.0.1",
        "server.port": port,
        "spring.application.name": name,
        "spring.cloud.inetutils.ignored-interfaces": ".*",
        "spring.cloud.loadbalancer.cache.ttl": "1s",
        **settings,
    }
    flags = [f"--{setting}={value}" for setting, value in settings.items()]
    log = directory / f"{name}.log"
    with started([java, "-XX:TieredStopAtLevel=1", "-jar", str(jar), *flags], log) as process:
        yield Application(process, port, log)


@pytest.mark.parametrize(
    ("settings", "kill"),
    [(consul_settings, kill_the_leader), (eureka_settings, kill_each)],
    ids=("consul", "eureka"),
)
def test_spring_boot(settings, kill, tmp_path: Path) -> None:
    with (
        registries(tmp_path) as members,
        Client(members.cluster.endpoints) as client,
        members.in_front(members.consul, tmp_path) as address,
        application("orders", settings(members, address), tmp_path) as orders,
        application("payment", settings(members, address), tmp_path) as payment,
    ):
        until(
            lambda: orders.request("/ask/payment") == "payment",
            "orders discovers payment",
            timeout_s=60,
        )
        with ThreadPoolExecutor(1) as pool:
            killing = pool.submit(kill, members.cluster)
            while not killing.done():
                assert orders.request("/ask/payment") == "payment"
            killing.result()
        assert [each.port for each in client.registry.get_instances("orders")] == [orders.port]

        # Apache HttpClient checks a pooled connection only after it has been idle for 2 s. Before
        # that, it can send the deregistration to the killed member, and does not retry a PUT.
        time.sleep(2.1)
        payment.process.send_signal(signal.SIGTERM)
        payment.process.wait(30)
        client.get("any")  # the member catches up, which a history request does not wait for
        events = [past.event.event for past in client.registry.history("payment").events]
        assert events[-1] == "deregistered", payment.log.read_text()[-8000:]
        until(lambda: not orders.request("/ask/payment"), "orders sees the deregistration")
