"""Requests to a member that has not yet learned that authentication is enabled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.consul import app as consul_app
from kvstore.security.settings import LoginConfig
from tests.support.frontends import http_frontends
from tests.unit.frontends.test_new_credentials import Cluster
from tests.unit.store.node.on_loop import on_leaping_loop


@asynccontextmanager
async def unsecured(directory: Path) -> AsyncIterator[Cluster]:
    """Yields a cluster without users."""
    async with http_frontends(
        directory, consul_app.make_app, "a", "b", "c", logins=LoginConfig(bcrypt_cost=4)
    ) as frontends:
        cluster = Cluster(frontends)
        await frontends.world.nodes.have_lead(cluster.nodes["a"])
        yield cluster


async def check_only_root_reads(
    directory: Path, method: str, path: str, body: Any, secret: str
) -> None:
    """Sends a Consul request anonymously and as root, to a member that must catch up for it."""
    async with unsecured(directory) as cluster:
        frontends = cluster.frontends
        async with cluster.lagging():
            await frontends.put("/v1/kv/k", data="secret")
            node = {"Node": "n", "Address": "10.9.9.9", "Service": {"Service": "web"}}
            await frontends.put("/v1/catalog/register", json=node)
            query = {"Name": "q", "Service": {"Service": "web"}}
            await frontends.request("POST", "/v1/query", json=query)
            await cluster.users.enable()
            token = await cluster.users.long_lived_token("root")
        anonymous, root = await asyncio.gather(
            *(
                frontends.request(
                    method,
                    path,
                    member="b",
                    json=body,
                    headers={"Accept-Encoding": "identity", **headers},
                )
                for headers in ({}, {"X-Consul-Token": token})
            )
        )
        assert secret in root.text
        assert secret not in anonymous.text
        assert anonymous.status in (200, 403, 409)


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("GET", "/v1/kv/k", None), ("PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "k"}}])],
    ids=["kv", "txn"],
)
@on_leaping_loop
async def test_consul_keys(tmp_path: Path, method: str, path: str, body: Any) -> None:
    await check_only_root_reads(tmp_path, method, path, body, "c2VjcmV0")


@pytest.mark.parametrize("path", ["health/service/web?consistent", "query/q/execute"])
@on_leaping_loop
async def test_consul_catalog(tmp_path: Path, path: str) -> None:
    await check_only_root_reads(tmp_path, "GET", f"/v1/{path}", None, "10.9.9.9")
