"""Tests the output that Consul clients see for checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.extensions.consul.checks.definitions import CheckDefinition
from kvstore.extensions.consul.checks.states import consul_output
from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, Probe, TcpProbe
from kvstore.model.checks.target_policy import network
from tests.support.event_loops import on_loop
from tests.support.ports import free_ports
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import serving


@pytest.mark.parametrize(
    ("probe", "stored", "shown"),
    [
        (None, "abcd", "abcd"),
        (None, "abcdé", "abcd ... (captured 4 of 6 bytes)"),
        (HttpProbe("http://h/"), "HTTP 200 OK\nabcdef", "HTTP GET http://h/: 200 OK Output: abcd"),
        (HttpProbe("http://h/"), "connection refused", "connection refused"),
        (TcpProbe(":1"), "h:1 accepts connections", "TCP connect :1: Success"),
        (GrpcProbe("h:1", "a.B"), "gRPC health: SERVING", "gRPC check h:1/a.B: success"),
    ],
)
def test_output_format(probe: Probe | None, stored: str, shown: str) -> None:
    definition = CheckDefinition("c", "c", output_max=4)
    assert consul_output(definition, probe and Check(probe), stored) == shown


@on_loop
async def test_failure_explains_loopback_and_omits_credentials(tmp_path: Path) -> None:
    port = free_ports(1)[0]
    async with serving(tmp_path, check_networks=[network("127.0.0.0/8")]) as api:
        (registry,) = api.opened.world.registries.values()
        await until_async(lambda: registry.catalog.checkers)
        for name, host in (("loopback", "127.0.0.1"), ("own", "")):
            check = {"HTTP": f"http://user:secret@{host}:{port}/", "Interval": "1s"}
            await api.register(name, Check=check)
        services = registry.catalog.services
        await until_async(
            lambda: all(x.check for each in services.values() for x in each.instances())
        )
        rows = await api.get("agent/checks")
        assert rows["service:own"]["Output"] == "connection refused"
        assert rows["service:loopback"]["Output"].startswith(
            "connection refused\nMember a ran this check, so 127.0.0.1 is that member's host."
        )
        assert "secret" not in str(rows)
