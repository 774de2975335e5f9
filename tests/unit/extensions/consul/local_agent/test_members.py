"""Tests which members a local agent tries when one of them has no leader."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import AsyncExitStack, closing

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvstore.extensions.consul.local_agent.members import Members, NoMemberError


@pytest.mark.parametrize("others_have_leader", [False, True])
def test_a_read_waits_for_a_leader_on_one_member_only(others_have_leader: bool) -> None:
    readers: list[str] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        is_probe = request.path == "/v1/status/leader"
        if not is_probe:
            readers.append(request.host)
        has_leader = others_have_leader and request.host != readers[0]
        if is_probe:
            return web.json_response("127.0.0.1:2380" if has_leader else "")
        if has_leader:
            return web.json_response([])
        return web.Response(status=500, text="No cluster leader")

    async def read() -> object:
        async with AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(RawTestServer(respond)) for _ in range(3)]
            urls = [f"http://{each.host}:{each.port}" for each in servers]
            members = Members(urls, ssl.create_default_context, 30, has_certificate=False)
            with closing(members):
                return (await members.call("GET", "health/service/web", ""))[0]

    if others_have_leader:
        assert asyncio.run(read()) == []
    else:
        with pytest.raises(NoMemberError, match="No cluster leader"):
            asyncio.run(read())
    assert len(readers) == (2 if others_have_leader else 1)
