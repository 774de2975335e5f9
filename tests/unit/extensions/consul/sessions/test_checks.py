"""Tests sessions that depend on health checks and nodes, on a simulated clock."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.consul.sessions.endpoints import read_session
from kvstore.registry.catalog_indexer import CatalogIndexer
from kvstore.store.statemachine.consul.records import Session
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving

TTL_CHECK = {"TTL": "30s", "Status": "passing"}


async def create(client: ConsulClient, name: str, **fields: Any) -> str:
    response = await client.request("PUT", "session/create", {"Name": name, **fields})
    assert response.status == 200, response.text
    return json_of(response)["ID"]


async def remaining(client: ConsulClient, after_s: float = 1) -> list[str]:
    await asyncio.sleep(after_s)
    return sorted(each["Name"] for each in await client.get("session/list"))


def test_check_fields_combine_as_in_consul() -> None:
    for fields, expected in (
        ({}, {"serfHealth"}),
        ({"checks": []}, set()),
        ({"nodechecks": []}, set()),
        ({"checks": ["a"]}, {"a", "serfHealth"}),
        ({"checks": ["a"], "nodechecks": ["b"]}, {"a", "b"}),
        ({"nodechecks": [], "servicechecks": [{"id": "c"}]}, {"c"}),
    ):
        session = read_session(fields, "n1")._replace(node_created=7)
        assert session.check_ids == expected
        assert Session.read(session.stored()) == session


@pytest.mark.integration
@on_loop
async def test_failed_check_invalidates_its_sessions(tmp_path: Path) -> None:
    async with serving(tmp_path) as client:
        await client.register("web", Check=TTL_CHECK)
        await client.register("db", Check=TTL_CHECK)
        await client.register("cache", Check=TTL_CHECK)
        await client.put("agent/check/register", {"Name": "disk", **TTL_CHECK})
        holder = await create(client, "web", ServiceChecks=[{"ID": "service:web"}])
        await create(client, "db", Checks=["serfHealth", "service:db"])
        await create(client, "cache", Checks=["service:cache"])
        await create(client, "disk", NodeChecks=["disk"])
        await create(client, "none")
        await client.put(f"kv/leader?acquire={holder}")

        await client.put("agent/check/warn/service:web")
        await client.register("db", Check=TTL_CHECK, Tags=["registered again"])
        assert await remaining(client) == ["cache", "db", "disk", "none", "web"]

        await client.put("agent/check/fail/service:web")
        rejected = await client.rejected("session/create", {"Checks": ["service:web"]})
        assert rejected == (500, "Check 'service:web' is in critical state")
        await client.put("agent/check/pass/service:web")
        assert await remaining(client) == ["cache", "db", "disk", "none"]
        assert "Session" not in (await client.get("kv/leader"))[0]

        await client.put("agent/service/deregister/db")
        assert await remaining(client) == ["cache", "disk", "none"]
        assert await remaining(client, after_s=40) == ["none"]  # the TTL checks expire


@on_loop
async def test_sessions_depend_on_changes_through_any_member(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as client:
        node = {"Node": "n1", "Address": "10.0.0.1"}
        check = {"CheckID": "up", "Name": "up", "Status": "passing"}
        await client("a").put("catalog/register", {**node, "Check": check})
        await create(client("b"), "check", Node="n1", NodeChecks=["up"])
        await create(client("c"), "node", Node="n1", NodeChecks=[])
        assert await remaining(client) == ["check", "node"]
        await client("c").put("catalog/deregister", {"Node": "n1", "CheckID": "up"})
        assert await remaining(client) == ["node"]
        await client("b").put("catalog/deregister", {"Node": "n1"})
        await client("b").put("catalog/register", node)
        assert await remaining(client) == []


@pytest.mark.patches
@on_loop
async def test_node_records_that_lag_behind_services(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deliver, loop = CatalogIndexer._schedule, asyncio.get_running_loop()

    def delay_node_keys(indexer: CatalogIndexer[Any]) -> None:
        loop.call_later(0.1 if indexer.name == "consul nodes" else 0, deliver, indexer)

    monkeypatch.setattr(CatalogIndexer, "_schedule", delay_node_keys)
    async with serving(tmp_path, "a", "b", "c") as client:
        check = {"Node": "n1", "CheckID": "up", "Name": "up", "Status": "passing"}
        web = {"Service": {"Service": "web"}, "Check": {**check, "ServiceID": "web"}}
        await client.put("catalog/register", {"Node": "n1", "Address": "10.0.0.1", **web})
        await create(client, "live", Node="n1", NodeChecks=["up"])
        assert await remaining(client) == ["live"]

        await client.put("txn", [{"Check": {"Verb": "set", "Check": check}}])  # moves to the node
        assert await remaining(client) == ["live"]

        fail = {"Check": {"Verb": "set", "Check": {**check, "Status": "critical"}}}
        add = {"Service": {"Verb": "set", "Node": "n1", "Service": {"Service": "db"}}}
        await client.put("txn", [fail, add])
        assert await remaining(client) == []


@on_loop
async def test_users_that_share_a_node(tmp_path: Path) -> None:
    async with serving(tmp_path) as client:
        node = {"Node": "n1", "ID": "id1", "Address": "10.0.0.1"}
        users = Users(client.opened)
        for name in ("db", "web"):
            await client.put("catalog/register", {**node, "Service": {"Service": name}})
            await users.add(
                name, f"/kvstore/services/default/{name}/".encode(), b"/kvstore/consul/"
            )
        await users.enable()
        db, web = [client(**{"X-Consul-Token": await users.token(name)}) for name in ("db", "web")]

        # A denied rename or deregistration changes nothing.
        assert (await db.rejected("catalog/register", {**node, "Node": "n2"}))[0] == 403
        assert (await db.rejected("catalog/deregister", {"Node": "n1"}))[0] == 403
        assert len(await db.get("catalog/service/db")) == 1
        assert "n2" not in [each["Node"] for each in await db.get("catalog/nodes")]

        # Another user's check with the same ID affects neither the session nor check updates.
        await web.register("web", Check={**TTL_CHECK, "CheckID": "up"})
        await create(web, "web", Checks=["up"])
        await db.register("db", Check={"TTL": "30s", "CheckID": "up"})
        await web.put("agent/check/pass/up")
        assert await remaining(web) == ["web"]
        await web.put("agent/check/fail/up")
        assert await remaining(web) == []
