"""Tests Consul requests that an election interrupts."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path

import pytest

from tests.support.event_loops import on_loop
from tests.support.sizes import sized
from tests.unit.extensions.consul.api import json_of, serving

pytestmark = pytest.mark.integration


@sized("rounds", 1, 3)
@on_loop
async def test_leader_transfers_fail_no_request(tmp_path: Path, rounds: int) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        world = api.opened.world
        await api.register("web", Check={"TTL": "1h"})
        session = json_of(await api.request("PUT", "session/create", {"TTL": "1h"}))["ID"]
        await api.put("kv/key", b"1")
        numbers = count()
        requests = [
            lambda: api.put("agent/check/pass/service:web"),
            lambda: api.register("db", Port=next(numbers)),
            lambda: api.put(f"session/renew/{session}"),
            lambda: api.put(f"kv/lock?acquire={session}"),
            lambda: api.put("session/create"),
            lambda: api.get("kv/key"),
            lambda: api.get("kv/?recurse"),
        ]

        async def transfer() -> None:
            for name in "bac" * rounds:
                await world.nodes.have_lead(world.registries[name].member)

        transfers = asyncio.create_task(transfer())

        async def repeat(number: int) -> None:
            while not transfers.done():
                await requests[number]()
                asyncio.get_running_loop().skip(0.001)  # the loop is never idle

        await asyncio.gather(transfers, *map(repeat, range(len(requests))))
