"""HTTP requests count once, however they are served, and their writes name their connection."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.base.memory import CLIENT
from kvstore.extensions.consul.app import make_app
from kvstore.registry.changes import WriteBatcher
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import http_frontends
from tests.support.time_limits import until_async
from tests.unit.frontends.test_repeated_requests import Client, request


@on_loop
async def test_cached_responses_and_shared_waits_count_once(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        member, client = frontends.world.nodes.by_name["a"], Client(frontends)
        account = member.accounts.anonymous
        await client.send(request("PUT /v1/kv/key", "one"))
        before = account.requests
        await client.send(*[request("GET /v1/kv/key", "")] * 5)
        assert client.site.served > 0
        assert account.requests == before + 5

        query = request(f"GET /v1/kv/key?index={member.revision}", "")
        waiting = [asyncio.create_task(client.send(query)) for _ in range(4)]
        await until_async(lambda: account.watches == 4)
        await client.send(request("PUT /v1/kv/key", "two"))
        assert [status for ((status, _, _),) in await asyncio.gather(*waiting)] == [200] * 4
        assert (account.requests, account.watches) == (before + 10, 0)


@pytest.mark.patches
@on_loop
async def test_anonymous_writes_name_their_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        member, client = frontends.world.nodes.by_name["a"], Client(frontends)
        write, peers = member.write, []

        def record(kind, payload, done, principal=None, term=0, estimate=None, peer=""):
            if principal is None and peer:
                peers.append(peer)
            write(kind, payload, done, principal, term, estimate, peer)

        monkeypatch.setattr(member, "write", record)
        await client.send(request("PUT /v1/session/create", {"TTL": "60s"}))
        await client.send(request("PUT /v1/kv/key", "value"))
        grant, session, key = peers
        assert grant == session != key


@on_loop
async def test_anonymous_registrations_share_the_member_fairly(tmp_path: Path) -> None:
    async with http_frontends(tmp_path, make_app) as frontends:
        member = frontends.world.nodes.by_name["a"]
        batcher, completed = WriteBatcher(member), []

        async def write(client: str, number: int) -> None:
            CLIENT.set(client)
            assert await batcher.compare_and_swap(f"{client}/{number}".encode(), 0, b"value")
            completed.append(client)

        await asyncio.create_task(write("light", 0))
        flood = [asyncio.create_task(write("heavy", number)) for number in range(2_000)]
        await asyncio.create_task(write("light", 1))
        assert completed.index("light", 1) < 1_000
        flood.pop().cancel()
        await asyncio.gather(*flood)
        await until_async(lambda: member.work.client("heavy").is_idle)
