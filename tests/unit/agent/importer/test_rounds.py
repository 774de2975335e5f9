"""The rounds of `service import --follow`."""

from __future__ import annotations

import asyncio
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.agent.importer.http_client import SourceResponse
from kvstore.agent.importer.importer import Importer
from kvstore.extensions.consul.importer.catalog import ConsulSource, wait_for_change
from tests.support.event_loops import on_loop


@pytest.mark.parametrize(("round_s", "delay_s"), [(0, 0.2), (0.1, 0.5), (20, 2)])
@on_loop
async def test_delay_spares_the_source_but_is_limited(round_s, delay_s):
    clock, starts = asyncio.get_running_loop().time, asyncio.Queue()

    async def read():
        starts.put_nowait(clock())
        await asyncio.sleep(round_s)

    importer = Importer(Mock(), "origin", Mock())
    importer.copy = AsyncMock()
    source = Mock(read=read, changed=AsyncMock())
    task = asyncio.create_task(importer.sync(source, Mock(), Mock()))
    first, second = await starts.get(), await starts.get()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert second - first == pytest.approx(round_s + delay_s, abs=0.01)


@pytest.mark.parametrize(("index", "delay_s"), [("8", 0), ("7", 60)])
@on_loop
async def test_consul_is_read_again_although_no_index_changes(index, delay_s):
    """No index changes when the source token regains a permission."""
    clock = asyncio.get_running_loop().time
    http = Mock(get=AsyncMock(return_value=SourceResponse(200, {"X-Consul-Index": index}, [])))
    started_at = clock()
    await asyncio.wait_for(wait_for_change(http, "/v1/query", "7"), 100)
    assert clock() - started_at == pytest.approx(delay_s, abs=0.01)


@on_loop
async def test_a_round_abandons_no_blocking_query():
    """Consul would count it toward the client's connections until its wait ends."""
    checks, started, canceled = 1, Counter(), []

    async def get(target, **_):
        path, _, query = target.partition("?")
        if query:
            started[path] += 1
            try:
                await asyncio.sleep(1 if "health" in path else 60)
            except asyncio.CancelledError:
                canceled.append(path)
                raise
        index = checks + bool(query) if "health" in path else 1
        return SourceResponse(200, {"X-Consul-Index": str(index)}, {})

    nodes = Mock(switched=AsyncMock(return_value=set()), changed=asyncio.Event().wait)
    source = ConsulSource(Mock(get=get), nodes=nodes)
    while checks <= 20:
        await source.read()
        await source.changed()
        checks += 1
    assert not canceled
    assert started == {
        "/v1/health/state/any": 20,
        "/v1/catalog/nodes": 1,
        "/v1/catalog/services": 1,
    }
    await asyncio.sleep(61)  # for the remaining queries to end
