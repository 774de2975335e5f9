"""Server streams on a member that has to authorize its callers."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.tasks import cancel_and_wait
from kvstore.errors import PERMISSION_DENIED
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.keys import AsyncKV
from kvstore.frontends.grpc.services.auth import PasswordLogin
from kvstore.pb import rpc_pb2
from kvstore.pb import v3election_pb2 as pb
from kvstore.store.member.member import Member
from kvstore.store.member.users import AuthChange
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.test_users_on_members import CONFIG, change
from tests.unit.store.member.nodes import put, running

pytestmark = pytest.mark.integration


@asynccontextmanager
async def observing(tmp_path: Path) -> AsyncIterator[tuple[Member, Any, AsyncIterator[bytes]]]:
    """Yields a member, root's call, and its stream that observes the election "a"."""
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"a/1", b"first")
        await put(node, b"/1", b"of the election without a name")
        api = build_api(node, logins=CONFIG)
        logins = PasswordLogin(node, api.interceptors.authenticator, CONFIG)
        hashed = await logins.passwords.hash("root", "")
        await change(node, AuthChange.USER_ADD, name="root", hashedPassword=hashed)
        await change(node, AuthChange.USER_GRANT_ROLE, user="root", role="root")
        await node.users.change(AuthChange.ENABLE, b"", None)
        token = await logins.log_in("root", "root", "ipv4:127.0.0.1:5")
        request = pb.LeaderRequest(name=b"a").SerializeToString()
        call = AwaitableCall(request, {"token": token}, "test", None)
        method = api.table.get("/v3electionpb.Election/Observe")
        async with aclosing(method.handler(call)) as messages:
            yield node, call, messages


@on_loop
async def test_stream_that_outdated_permissions_deny_is_retried_with_its_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with observing(tmp_path) as (node, call, messages):

        async def deny_once(_store: AsyncKV, _request: rpc_pb2.RangeRequest) -> None:
            monkeypatch.undo()
            await change(node, AuthChange.ROLE_ADD, call.principal, name="new")
            raise PERMISSION_DENIED

        monkeypatch.setattr(AsyncKV, "range", deny_once)
        assert pb.LeaderResponse.FromString(await anext(messages)).kv.value == b"first"


@on_loop
async def test_idle_stream_does_not_retain_its_last_message(tmp_path: Path) -> None:
    async with observing(tmp_path) as (node, call, messages):
        await anext(messages)
        request = rpc_pb2.PutRequest(key=b"a/1", value=b"second").SerializeToString()
        await node.write_async(CommandKind.PUT, request, call.principal)
        message, unshared = await anext(messages), bytes(100)
        waiting = asyncio.ensure_future(anext(messages))
        await asyncio.sleep(0.1)
        other_references = sys.getrefcount(message) - sys.getrefcount(unshared)
        await cancel_and_wait(waiting)
        assert other_references == 0
