"""Logging out ends a session on every member, whatever kind of token it has."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast

import msgpack
import pytest

from kvstore.base.tasks import cancel_and_wait
from kvstore.errors import EtcdError
from kvstore.extensions.ui.request import BASE
from kvstore.frontends.grpc.call import BidiMethod
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb.rpc_pb2 import WatchRequest, WatchResponse
from kvstore.store.statemachine.auth import logouts
from kvstore.store.statemachine.auth.changes import AuthChange, apply_change, change_payload
from kvstore.store.statemachine.auth.state import EMPTY, AuthState
from tests.support import token_kinds
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import Frontends
from tests.support.time_limits import until_async
from tests.support.ui.site import site


async def log_in(opened: Frontends, password: str) -> dict[str, str]:
    """Logs in as alice, and returns the header with the cookie."""
    body = {"user": "alice", "password": password}
    response = await opened.request("POST", f"{BASE}/login", json=body)
    return {"Cookie": response.headers["Set-Cookie"].partition(";")[0]}


async def until_status(opened: Frontends, headers: dict[str, str], expected: int) -> None:
    """Waits until every member responds to a credential with a status."""

    async def holds() -> bool:
        responses = [
            await opened.get(f"{BASE}/keys?prefix=a/", member=name, headers=headers)
            for name in opened.urls
        ]
        return {each.status for each in responses} == {expected}

    await until_async(holds, f"status {expected}")


async def stop_member(opened: Frontends, name: str) -> None:
    await opened.world.registries.pop(name).stop()
    await opened.world.nodes.by_name[name].stop()


async def add_alice(opened: Frontends) -> Users:
    users = Users(opened)
    await users.add("alice", b"a/")
    await users.enable()
    return users


@pytest.mark.parametrize("kind", token_kinds.KINDS)
@on_loop
async def test_logout_ends_one_session_on_every_member(tmp_path: Path, kind: str) -> None:
    async with site(tmp_path, "a", "b", "c", logins=token_kinds.logins(kind=kind)) as opened:
        users = await add_alice(opened)
        password = await users.token("alice", kind) if kind == "long-lived" else "alice"
        ended, other = await log_in(opened, password), await log_in(opened, password)
        await until_status(opened, ended, 200)
        url = f"{opened.urls['c']}{BASE}/events?keys=a/"
        async with opened.session.get(url, headers=ended) as stream:
            response = await opened.request("POST", f"{BASE}/logout", member="b", headers=ended)
            assert response.status == 200
            await asyncio.wait_for(stream.read(), 5)  # The member closes the stream.
        await until_status(opened, ended, 401)
        await until_status(opened, other, 200)
        await until_status(opened, await log_in(opened, password), 200)
        await opened.restart("c")
        await until_status(opened, ended, 401)
        assert len(opened.world.registries["c"].member.users.state.logouts) == 1


@on_loop
async def test_session_of_a_long_lived_token_ends_with_it(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        users = await add_alice(opened)
        secret = await users.token("alice", "long-lived")
        cookie, bearer = await log_in(opened, secret), {"Authorization": f"Bearer {secret}"}
        assert secret not in cookie["Cookie"]
        await opened.request("POST", f"{BASE}/logout", headers=bearer)
        await until_status(opened, bearer, 200)
        await until_status(opened, cookie, 200)
        (name,) = opened.world.registries["a"].member.users.state.tokens
        await users.revoke_token(name)
        await until_status(opened, cookie, 401)


@on_loop
async def test_logout_without_a_quorum_says_so_and_deletes_the_cookie(tmp_path: Path) -> None:
    async with site(tmp_path, "a", "b") as opened:
        await add_alice(opened)
        cookie = await log_in(opened, "alice")
        await stop_member(opened, "b")
        response = await opened.request("POST", f"{BASE}/logout", headers=cookie)
        assert (response.status, json.loads(response.body)["error"]) == (503, "session_not_ended")
        assert "Max-Age=0" in response.headers["Set-Cookie"]


@on_loop
async def test_logout_through_a_member_that_has_forgotten_the_token(tmp_path: Path) -> None:
    async with site(tmp_path, "a", "b", "c") as opened:
        await add_alice(opened)
        cookie = await log_in(opened, "alice")
        await until_status(opened, cookie, 200)
        await opened.restart("c")
        response = await opened.request("POST", f"{BASE}/logout", member="c", headers=cookie)
        assert response.status == 200
        await until_status(opened, cookie, 401)


@on_loop
async def test_logout_of_a_token_that_only_an_absent_member_may_know(tmp_path: Path) -> None:
    async def log_out(headers: dict[str, str]) -> int:
        return (await opened.request("POST", f"{BASE}/logout", headers=headers)).status

    async with site(tmp_path, "a", "b", "c") as opened:
        await add_alice(opened)
        cookie, unknown = await log_in(opened, "alice"), {"Authorization": "Bearer unknown.1"}
        assert (await log_out(unknown), await log_out(cookie)) == (200, 200)
        assert len(opened.world.registries["a"].member.users.state.logouts) == 1
        await stop_member(opened, "c")
        assert (await log_out(unknown), await log_out(cookie)) == (503, 200)


@pytest.mark.parametrize("kind", token_kinds.KINDS)
@on_loop
async def test_logout_ends_the_watches_of_its_session(tmp_path: Path, kind: str) -> None:
    async def watch(cookie: dict[str, str]) -> asyncio.Task[None]:
        async def requests() -> AsyncIterator[bytes]:
            yield WatchRequest(create_request={"key": b"a/1"}).SerializeToString()

        table, responses = opened.apis["a"].table, asyncio.Queue[bytes]()
        method = cast("BidiMethod", table.get("/etcdserverpb.Watch/Watch"))
        caller = CallerInfo({"token": cookie["Cookie"].partition("=")[2]}, "", None)
        session = InProcessCalls(table).session(method, requests(), caller, responses.put)
        task = asyncio.create_task(session)
        assert not WatchResponse.FromString(await responses.get()).canceled
        return task

    async with site(tmp_path, logins=token_kinds.logins(kind=kind)) as opened:
        users = await add_alice(opened)
        password = await users.token("alice", kind) if kind == "long-lived" else "alice"
        cookie = await log_in(opened, password)
        ended, other = await watch(cookie), await watch(await log_in(opened, password))
        await opened.request("POST", f"{BASE}/logout", headers=cookie)
        with pytest.raises(EtcdError, match="invalid auth token"):
            await asyncio.wait_for(ended, 5)
        assert not other.done()
        await cancel_and_wait(other)


@on_loop
async def test_long_lived_token_opens_the_cluster_view_without_a_quorum(tmp_path: Path) -> None:
    async with site(tmp_path, "a", "b") as opened:
        users = await add_alice(opened)
        secret = await users.token("alice", "long-lived")
        await stop_member(opened, "b")
        cookie = await log_in(opened, secret)
        assert secret not in cookie["Cookie"]
        assert (await opened.get(f"{BASE}/cluster", headers=cookie)).status == 200


def test_logouts_are_limited_and_deleted_after_their_tokens_expire() -> None:
    def log_out(auth: AuthState, session: str, user: str, now_ms: int) -> AuthState:
        request = msgpack.packb([session, user, now_ms + 10, now_ms])
        return apply_change(auth, change_payload(AuthChange.LOG_OUT, request))

    auth = EMPTY
    for number in range(logouts.PER_USER_MAX):
        auth = log_out(auth, str(number), "alice", 0)
    with pytest.raises(EtcdError, match="cannot record the logout"):
        log_out(auth, "next", "alice", 9)
    assert "next" in log_out(auth, "next", "bob", 9).logouts
    assert list(log_out(auth, "next", "alice", 10).logouts) == ["next"]
    assert auth.revision == EMPTY.revision
