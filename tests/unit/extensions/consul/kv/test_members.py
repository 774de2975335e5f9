"""Tests concurrent Consul KV access through several members."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import TIMEOUT
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving

MEMBERS = ("a", "b", "c")


async def put_key(api: ConsulClient, path: str, value: object = b"x") -> bool:
    response = await api.request(
        "PUT", path, value if isinstance(value, bytes) else str(value).encode()
    )
    assert response.status == 200, response.text
    return json_of(response)


async def count_up(api: ConsulClient, times: int) -> None:
    """Increments a counter with check-and-set."""
    while times:
        (entry,) = await api.get("kv/counter")
        count = int((await api.request("GET", "kv/counter?raw")).body)
        times -= await put_key(api, f"kv/counter?cas={entry['ModifyIndex']}", count + 1)


@pytest.mark.integration
@on_loop
async def test_members_agree(tmp_path: Path) -> None:
    async with serving(tmp_path, *MEMBERS) as first:
        clients = [first(name) for name in MEMBERS]
        # Unconditional writes never conflict.
        writes = [put_key(api, "kv/hot", number) for number in range(8) for api in clients]
        assert all(await asyncio.gather(*writes))

        await put_key(first, "kv/counter", 0)
        await asyncio.gather(*(count_up(api, 5) for api in clients))
        assert (await first.request("GET", "kv/counter?raw")).body == b"15"

        sessions = [
            json_of(await api.request("PUT", "session/create", {"LockDelay": "2s"}))["ID"]
            for api in clients
        ]
        takes = [
            put_key(api, f"kv/lock?acquire={session}")
            for api, session in zip(clients, sessions, strict=True)
        ]
        got = await asyncio.gather(*takes)
        assert sorted(got) == [False, False, True]
        holder = sessions[got.index(True)]
        for api in clients:
            assert (await api.get("kv/lock"))[0]["Session"] == holder

        # Every member enforces the delay of a lost lock.
        await first.put(f"session/destroy/{holder}")
        others = [each for each in sessions if each != holder]
        for api in clients:
            assert not await put_key(api, f"kv/lock?acquire={others[0]}")
        await asyncio.sleep(3)
        assert await put_key(clients[-1], f"kv/lock?acquire={others[1]}")


@on_loop
async def test_a_deposed_leader_does_not_miss_a_lock_delay(tmp_path: Path) -> None:
    """The key is absent before and after the lost lock, so no condition on it can fail."""
    async with serving(tmp_path, *MEMBERS) as api:
        world = api.opened.world
        old, heir = (await world.leader()).member, (await world.follower()).member
        stale, current = api(old.config.name), api(heir.config.name)
        body = {"Behavior": "delete", "LockDelay": "30s"}
        one, two = [json_of(await stale.request("PUT", "session/create", body))["ID"] for _ in "12"]
        timer = runtime_of(old).loop._timers["tick"]
        timer.cancel()  # as in a paused process
        world.nodes.network.isolate(old.member_id)
        await until_async(lambda: heir.leader_id not in (0, old.member_id))
        assert await put_key(current, f"kv/delayed?acquire={one}")
        await current.put(f"session/destroy/{one}")

        locks = asyncio.gather(
            *(put_key(stale, f"kv/{key}?acquire={two}") for key in ("delayed", "free"))
        )
        await asyncio.sleep(1)
        assert len(runtime_of(old).core.proposals) >= 2
        world.nodes.network.cuts.clear()
        assert await locks == [False, True]


@pytest.mark.patches
@on_loop
async def test_a_read_does_not_share_a_round_that_has_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as api:
        node = (await api.opened.world.leader()).member
        await put_key(api, "kv/a")
        runtime = runtime_of(node)
        rounds, attempts = runtime.core.rounds, []

        def read() -> asyncio.Task[Any]:
            body = [{"KV": {"Verb": "get", "Key": "a"}}]
            return asyncio.create_task(api.request("PUT", "txn", body))

        with monkeypatch.context() as patch:
            patch.setattr(rounds, "_read_index", attempts.append)
            first = read()
            await until_async(lambda: len(attempts) == 1)
            others = [read() for _ in range(3)]
            await until_async(lambda: len(rounds._arrived) >= 3)
            rounds.outcome(attempts[0], 0)
            runtime.loop.wake()
            assert (await first).status == 200
            await until_async(lambda: len(attempts) == 2)
            assert not any(each.done() for each in others)
            rounds.tick(math.inf, has_leader=True)
            responses = await asyncio.gather(*others)
            assert [(each.status, each.text) for each in responses] == [(500, TIMEOUT.message)] * 3
