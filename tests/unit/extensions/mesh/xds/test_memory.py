"""What xDS subscriptions take from the member's account of memory."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.base.memory import MEMORY
from tests.support.event_loops import in_real_time
from tests.support.memory import limit_share
from tests.support.time_limits import until_async
from tests.unit.extensions.mesh.xds.client import Client, served


async def subscribed(channel: object, first: int) -> Client:
    """Subscribes to 100 resources, which take about 55 KiB, and 200 KiB more in the cache."""
    client = Client(channel)
    names = [f"outbound|80||s{first + number}.shop.svc.cluster.local" for number in range(100)]
    await client.send("ClusterLoadAssignment", *names, node="shop/order/1")
    return client


@in_real_time("uses grpcio")
async def test_a_shared_resource_counts_once_and_others_can_fill_the_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path) as member:
        before = MEMORY.state.used_bytes
        limit_share(monkeypatch, MEMORY.state, before + 500 * 1024)
        clients = [await subscribed(member.channel, 0) for _ in range(3)]
        for client in clients:
            await client.receive()
        other = await subscribed(member.channel, 100)
        assert "too many requests" in (await other.end())[1]
        for client in clients:
            client.cancel()
        await until_async(lambda: MEMORY.state.used_bytes == before)
