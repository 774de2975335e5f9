"""Tests for traffic reports to `mesh top`, with and without permission."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from kvstore.agent.config import ServiceConfig
from kvstore.client import Client
from kvstore.client import users as accounts
from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.agent.envoy.reporting import run_reporter
from kvstore.extensions.mesh.traffic_stats import (
    SHARED_CHANNEL,
    Callee,
    Channel,
    RequestStats,
    channel_of,
    read_report,
)
from tests.support.in_process.member_thread import member_thread

pytestmark = pytest.mark.integration


ORDER = ServiceConfig(service="order", ports={"main": 1}, id="order-1")
PAYMENT = Callee("payment.default", 8080)


class Busy:
    """A fake admin API whose request count grows by ten on each read."""

    def __init__(self) -> None:
        self.count = 0

    async def calls(self) -> dict[Callee, RequestStats]:
        self.count += 10
        return {PAYMENT: RequestStats({"2xx": self.count})}


async def run_viewers(address: str, channel: Channel, name: bytes) -> None:
    """Runs two viewers in sequence."""
    busy = Busy()
    async with AsyncClient(address, user="agent", password="agent") as client:
        reporter = asyncio.create_task(run_reporter(client, busy, ORDER))  # type: ignore[arg-type]
        for _ in range(2):
            async with client.watch(channel.reports, prefix=True) as changes:
                async with client.lease(10) as lease:
                    assert not reporter.done()
                    await client.put(channel.viewers + b"me", b"", lease=lease.id)
                    report = (await anext(changes)).events[0].kv
                assert report.key == channel.reports + name
                assert read_report(report.value).calls[PAYMENT].count == 10
            assert not (await client.get_prefix(channel.reports)).kvs
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)


async def run_denied(address: str) -> None:
    async with AsyncClient(address, user="other", password="other") as client:
        await asyncio.wait_for(run_reporter(client, Busy(), ORDER), 10)  # type: ignore[arg-type]


def agent_logs(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Returns the agent's log messages, excluding those of the in-process member."""
    return [
        each.getMessage()
        for each in caplog.records
        if each.name.startswith(("kvstore.agent", "kvstore.extensions.mesh.agent"))
    ]


def test_agents_report_only_while_a_viewer_is_connected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("kvstore.extensions.mesh.agent.envoy.reporting.STATS_INTERVAL_S", 0.05)
    caplog.set_level(logging.INFO, "kvstore.extensions.mesh.agent")
    with member_thread(tmp_path) as member:
        with Client(member.address, timeout=30) as client:
            for name in ("root", "agent", "other"):
                client.call(accounts.user_add(name, name))
                client.call(accounts.role_add(name))
                client.call(accounts.user_grant_role(name, name))
            both = {"read": True, "write": True, "prefix": True}
            client.call(accounts.role_grant_permission("agent", "/kvstore/figures/", **both))
            client.call(accounts.auth_enable())
        asyncio.run(run_viewers(member.address, channel_of("default"), b"order/order-1"))
        # A viewer of version 1.1.0 uses the shared channel.
        asyncio.run(run_viewers(member.address, SHARED_CHANNEL, b"default/order/order-1"))
        assert not agent_logs(caplog)
        asyncio.run(run_denied(member.address))
    (message,) = agent_logs(caplog)
    assert "kvstore role grant-namespace other read default" in message
