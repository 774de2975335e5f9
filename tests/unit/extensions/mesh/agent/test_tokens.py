"""Tests for the token that a gateway's Envoy uses for API key checks."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from pathlib import Path

from kvstore.client import users
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.extensions.mesh.agent.envoy.members import Members
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.security.settings import LoginConfig
from tests.support.event_loops import in_real_time
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.serving import transport
from tests.unit.registry.cluster import registry_cluster


@in_real_time("uses grpcio")
async def test_token_is_replaced_when_a_member_loses_it(
    tmp_path: Path,
) -> None:
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            registry_cluster(tmp_path, "a", "b", election_ms=5_000)
        )
        apis: dict[str, GrpcApi] = {}
        endpoints = []
        for name, registry in cluster.registries.items():
            logins = LoginConfig(bcrypt_cost=4)
            apis[name] = build_api(registry.member, registry.service, logins)
            front = transport(apis[name].table)
            endpoints += await front.listen("127.0.0.1:0")
            await front.start()
            stack.push_async_callback(front.stop, 0)
        async with AsyncClient(endpoints) as admin:
            for user in ("root", "edge"):
                await admin.call(users.user_add(user, user))
            await admin.call(users.user_grant_role("root", "root"))
            await admin.call(users.auth_enable())
        client = await stack.enter_async_context(
            AsyncClient(endpoints, user="edge", password="edge")
        )
        members = Members(connection_of(client), tmp_path)
        await members.renew_token()

        def token() -> str:
            (secret,) = json.loads((tmp_path / "token.json").read_text())["resources"]
            return str(secret["generic_secret"]["secret"]["inline_string"])

        first = token()
        assert await members.use_token()
        assert token() == first

        restarted = apis["b"].authenticator  # simulate a restart
        restarted._tokens.clear()
        restarted._last = None
        await members.use_token()
        assert token() != first
        assert all(api.authenticator._tokens.find(token()) for api in apis.values())

        async with AsyncClient(endpoints, user="root", password="root") as admin:
            await admin.call(users.user_passwd("edge", "another"))
        assert not await members.use_token()
