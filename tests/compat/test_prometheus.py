"""Tests Prometheus service discovery through the Consul and Eureka APIs, with a leader failover."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from tests.support.consul.registries import Registries, registries
from tests.support.third_party import cached_go_build, kill_the_leader, started
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]

LABELS = {
    "consul": ("service", "health", "service_metadata_team"),
    "eureka": ("app_name", "app_instance_status", "app_instance_metadata_team"),
}
EXPECTED = {"consul": ("store", "passing", "shop"), "eureka": ("STORE", "UP", "shop")}


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registries]:
    with registries(tmp_path_factory.mktemp("members")) as members:
        yield members


@pytest.mark.parametrize("registry", sorted(LABELS))
def test_discovery(registry: str, members: Registries, tmp_path: Path) -> None:
    binary, lines = cached_go_build("prometheus"), tmp_path / "lines"

    def wait_for_targets(*ports: int) -> None:
        expected = {f"10.0.0.1:{port}": EXPECTED[registry] for port in ports}
        until(lambda: targets() == expected, f"Prometheus discovers {ports}", timeout_s=60)

    def targets() -> dict[str, tuple[str, ...]]:
        """Returns the labels of each target address, from the last complete output line."""
        outputs = [line for line in lines.read_text().split("\n")[:-1] if line.startswith("[")]
        found: list[dict[str, Any]] = json.loads(outputs[-1]) if outputs else []
        return {
            labels["__address__"]: tuple(
                labels.get(f"__meta_{registry}_{name}", "") for name in LABELS[registry]
            )
            for labels in found
        }

    def store(port: int) -> Any:
        return client.registry.register(
            "store", id=str(port), address="10.0.0.1", port=port, metadata={"team": "shop"}
        )

    def job(address: str) -> str:
        server = {"consul": address, "eureka": f"http://{address}/eureka"}[registry]
        config = {"server": server, "refresh_interval": "1s"}
        return json.dumps({f"{registry}_sd_configs": [config]})

    with (
        Client(members.cluster.endpoints) as client,
        store(8080),
        members.in_front(getattr(members, registry), tmp_path) as address,
        started([binary, job(address)], lines),
    ):
        wait_for_targets(8080)
        with store(8081):
            wait_for_targets(8080, 8081)
            kill_the_leader(members.cluster)
        wait_for_targets(8080)
