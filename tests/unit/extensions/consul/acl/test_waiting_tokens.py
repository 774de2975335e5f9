"""Each request of a blocking query is authenticated again when its wait ends."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.consul.kv.watches import KeyWatches
from kvstore.frontends.http import channel
from tests.support import token_kinds
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving
from tests.unit.extensions.consul.http.test_fast_path import parked_queries

WAITERS = 3
QUERIES = (
    "health/service/web",
    "catalog/services",
    "kv/?recurse",
    "event/list",
    "agent/service/web",
)


async def change_everything(root: ConsulClient, value: str) -> None:
    await root.register("web", Tags=[value])
    await root.put("kv/key", value.encode())
    await root.put(f"event/fire/{value}")


async def next_change(client: ConsulClient, path: str) -> str:
    """Returns the path that blocks until the next change."""
    headers = (await client.request("GET", path)).headers
    content_hash = headers.get("X-Consul-Contenthash")
    query = f"hash={content_hash}" if content_hash else f"index={headers['X-Consul-Index']}"
    return f"{path}{'&' if '?' in path else '?'}{query}"


def expire(api: ConsulClient, token: str) -> None:
    """Makes one token expire, without changing any user."""
    authenticator = api.opened.apis["a"].authenticator
    if (record := authenticator._tokens.find(token)) is not None:
        record.used_s -= 1_000
    else:
        principal, _ = authenticator._verified[token]
        authenticator._verified[token] = principal, 0.0
        # PyJWT reads the real clock, so the second verification has to fail for another reason.
        signed: Any = authenticator.signed
        signed._verifying_key = b"another key" * 8


@pytest.mark.patches
@pytest.mark.parametrize(
    ("kind", "cause"),
    [("simple", "expiry"), ("jwt", "expiry"), ("jwt", "other user"), ("long-lived", "deletion")],
)
@on_loop
async def test_only_waiters_with_a_valid_token_get_the_change(
    tmp_path: Path, kind: str, cause: str
) -> None:
    async with serving(tmp_path, logins=token_kinds.logins(kind=kind)) as api:
        users = Users(api.opened)
        await users.add("al")
        await users("UserGrantRole", user="al", role="root")
        await users.enable()
        root = api("", **{"X-Consul-Token": await users.token("root", "long-lived")})
        token = await users.token("al", kind)
        al = api("", **{"X-Consul-Token": token})
        await change_everything(root, "first")
        paths = [await next_change(al, path) for path in QUERIES] * WAITERS
        requests = [
            asyncio.create_task(client.request("GET", path))
            for client in (al, root)
            for path in paths
        ]
        await until_async(lambda: parked_queries(api) == len(requests))
        if cause == "expiry":
            expire(api, token)
        else:
            await (users.add("bo") if cause == "other user" else users("UserDelete", name="al"))
        await change_everything(root, "second")
        responses = await asyncio.gather(*requests)
        assert [each.status for each in responses] == [403] * len(paths) + [200] * len(paths)
        assert all(
            "second" in each.text or "c2Vjb25k" in each.text for each in responses[len(paths) :]
        )


@pytest.mark.patches
@pytest.mark.parametrize("change", ["UserRevokeRole", "UserDelete"])
@on_loop
async def test_shared_response_does_not_depend_on_the_user_who_started_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    async with serving(tmp_path) as api:
        users = Users(api.opened)
        await users.add("al")
        await users("UserGrantRole", user="al", role="root")
        await users.enable()
        al, root = [
            api("", **{"X-Consul-Token": await users.token(user, "long-lived")})
            for user in ("al", "root")
        ]
        await root.put("kv/key", b"first")
        path = await next_change(root, "kv/?recurse")
        await root.put("kv/key", b"second")

        arrived, proceed = [], asyncio.Event()
        shared_result = KeyWatches.shared_result

        async def held(self: KeyWatches, req: Any, ranges: Any, build: Any, revision: int) -> Any:
            async def slow_build() -> Any:
                await proceed.wait()
                return await build()

            arrived.append(req)
            return await shared_result(self, req, ranges, slow_build, revision)

        monkeypatch.setattr(KeyWatches, "shared_result", held)
        first = asyncio.create_task(al.request("GET", path))
        await until_async(lambda: len(arrived) == 1)
        second = asyncio.create_task(root.request("GET", path))
        await until_async(lambda: len(arrived) == 2)
        await users(change, name="al", **({"role": "root"} if change == "UserRevokeRole" else {}))
        proceed.set()
        assert (await first).status in (403, 404)
        assert [each["Key"] for each in json_of(await second)] == ["key"]


@pytest.mark.patches
@on_loop
async def test_certificate_of_a_deleted_user_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        users = Users(api.opened)
        await users.add("al", b"/kvstore/services/")
        await users.enable()
        monkeypatch.setattr(channel, "certificate_user", lambda _: "al")
        await api(Connection="close").get("status/leader")  # a connection keeps its certificate
        for _ in range(2):
            assert await api.get("health/service/web")
        await users("UserDelete", name="al")
        assert (await api.request("GET", "health/service/web")).status == 403
        assert await api.get("status/leader")
