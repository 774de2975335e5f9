"""The image's health check suits both Docker Swarm and Compose's `service_healthy`."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest
import yaml

from kvstore.base.metrics import Metrics
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.member import Member
from tests.support.image_health import is_healthy
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.unit.server.in_process import Log, run
from tests.unit.server.single_member import NoNetwork

pytestmark = pytest.mark.integration

COMPOSE = yaml.safe_load((Path(__file__).parents[2] / "docker-compose.yml").read_text())
COMPOSE_PATH = COMPOSE["x-member"]["environment"]["HEALTH_PATH"]


def test_only_the_compose_file_waits_for_a_quorum(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=2)
    first, second = cluster.servers
    try:
        # Swarm lets the members find each other only after this.
        first.start(wait=False)
        until(lambda: is_healthy(first.http_port))
        assert not is_healthy(first.http_port, HEALTH_PATH=COMPOSE_PATH)
        second.start()
        until(lambda: is_healthy(first.http_port, HEALTH_PATH=COMPOSE_PATH))
        # Swarm must not kill the member that remains.
        second.kill()
        until(lambda: not is_healthy(first.http_port, HEALTH_PATH=COMPOSE_PATH))
        assert is_healthy(first.http_port)
    finally:
        cluster.close()


def test_a_single_member_is_healthy_only_once_it_serves(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    (port,) = free_ports(1)
    results: list[bool] = []

    class SlowMember(Member):
        async def start(self) -> None:
            await asyncio.to_thread(until, lambda: is_healthy(port, HEALTH_PATH="/livez"))
            results.append(await asyncio.to_thread(is_healthy, port))
            await super().start()

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        return SlowMember(config, metrics, network=NoNetwork())

    async def visit(_log: Log) -> None:
        results.append(await asyncio.to_thread(is_healthy, port))

    log = Log()
    caplog.set_level(logging.INFO, "kvstore")
    monkeypatch.setattr(logging.getLogger("kvstore"), "handlers", [log])
    flag = f"--listen-metrics-urls=http://127.0.0.1:{port}"
    assert run(log, tmp_path, flag, visit=visit, make_member=make) == 0
    assert results == [False, True]
