"""The delay between the rounds of `service import --follow`."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.agent.importer.importer import Importer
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
