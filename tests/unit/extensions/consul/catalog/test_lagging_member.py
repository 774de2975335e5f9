"""Writes through a member that has not applied another member's acknowledged write."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import NO_SPACE
from kvstore.model.instances import Status
from kvstore.model.names import (
    CONSUL_CATALOG_PREFIX,
    ServiceName,
)
from kvstore.registry.service import RegistryService
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving
from tests.unit.registry.cluster import lagging, payment

REGISTER, DEREGISTER = "catalog/register", "catalog/deregister"
NODE = {"Node": "n", "Address": "10.0.0.1"}
WEB = {**NODE, "Service": {"ID": "web", "Service": "web"}}
DB = {**NODE, "Service": {"ID": "db", "Service": "db"}}
RENAMED = {**NODE, "Service": {"ID": "web", "Service": "www"}}
REMOVE_WEB = {"Node": "n", "ServiceID": "web"}
DOWN = {**WEB, "Check": {"Name": "up", "ServiceID": "web", "Status": "critical"}}
UP = {**WEB, "Check": {"Name": "up", "ServiceID": "web", "Status": "passing"}}

AGENT_WEB = ("agent/service/register", {"Name": "web"})
MAINTAIN_WEB, MAINTAIN_NODE = "agent/service/maintenance/web?enable=", "agent/maintenance?enable="
ADD_CHECK = ("agent/check/register", {"Name": "up", "TTL": "1h"})
REMOVE_CHECK = ("agent/check/deregister/up", {})
ADD_WEB_CHECK = ("agent/service/register", {"Name": "web", "Check": {"CheckID": "up", "TTL": "1h"}})
PASS_CHECK = ("agent/check/pass/up", {})
FAIL_CHECK = ("agent/check/fail/up", {})
ADD_DB_CHECK = ("agent/service/register", {**ADD_WEB_CHECK[1], "Name": "db"})
DELETE_NODE = ("txn", [{"Node": {"Verb": "delete", "Node": {"Node": "n"}}}])

Write = tuple[str, Any]
CASES: dict[str, tuple[Write, Write, Write]] = {
    "service": ((REGISTER, WEB), (DEREGISTER, REMOVE_WEB), (REGISTER, WEB)),
    "node": ((REGISTER, NODE), (DEREGISTER, NODE), (REGISTER, NODE)),
    "check status": ((REGISTER, DOWN), (REGISTER, UP), (REGISTER, DOWN)),
    "new node": ((DEREGISTER, NODE), (REGISTER, WEB), (DEREGISTER, NODE)),
    "node with a new service": ((REGISTER, WEB), (REGISTER, DB), (DEREGISTER, NODE)),
    "renamed service": ((REGISTER, WEB), (REGISTER, RENAMED), (DEREGISTER, REMOVE_WEB)),
    "agent service": (AGENT_WEB, ("agent/service/deregister/web", {}), AGENT_WEB),
    "service maintenance": (AGENT_WEB, (MAINTAIN_WEB + "true", {}), (MAINTAIN_WEB + "false", {})),
    "node maintenance": (AGENT_WEB, (MAINTAIN_NODE + "true", {}), (MAINTAIN_NODE + "false", {})),
    "node check": (ADD_CHECK, REMOVE_CHECK, ADD_CHECK),
    "node check update": (ADD_CHECK, PASS_CHECK, FAIL_CHECK),
    "service check update": (ADD_WEB_CHECK, PASS_CHECK, FAIL_CHECK),
    "moved check": (ADD_WEB_CHECK, ADD_DB_CHECK, PASS_CHECK),
    "transaction": ((REGISTER, WEB), (REGISTER, DB), DELETE_NODE),
}
"""A write that all members have applied, one that a follower has not, and the last write."""


async def state(api: ConsulClient) -> Any:
    nodes = [each["Node"] for each in await api.get("catalog/nodes?consistent")]
    checks = [(each["CheckID"], each["Status"]) for each in await api.get("health/state/any")]
    return nodes, await api.get("catalog/services"), checks


async def reset(api: ConsulClient) -> None:
    for node in await api.get("catalog/nodes?consistent"):
        await api.put(DEREGISTER, {"Node": node["Node"]})


@pytest.mark.parametrize("path", ["health/service/web", "catalog/service/web"])
@on_loop
async def test_a_query_misses_no_change_of_a_node_that_arrived_with_its_service(
    tmp_path: Path, path: str
) -> None:
    async with serving(tmp_path, "a", "b") as api:
        world = api.opened.world
        names = {each: name for name, each in world.registries.items()}
        leader, follower = names[await world.leader()], names[await world.follower()]
        await api(follower).get(path)
        async with lagging(world.registries[follower]):
            await api(leader).put(REGISTER, WEB)
            index = await api(leader).index(path)
            await api(leader).put(REGISTER, {**NODE, "NodeMeta": {"rack": "2"}})
        await api(follower).get(path)
        assert await api(follower).index(f"{path}?index={index}&wait=5s") > index


@pytest.mark.integration
@on_loop
async def test_the_last_acknowledged_write_takes_effect(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b") as api:
        world = api.opened.world
        names = {each: name for name, each in world.registries.items()}
        leader, follower = names[await world.leader()], names[await world.follower()]
        results, expected = {}, {}
        for case, (first, missed, last) in CASES.items():
            await reset(api(leader))
            for write in (first, missed, last):
                await api(leader).put(*write)
            expected[case] = await state(api(leader))

            await reset(api(leader))
            await api(leader).put(*first)
            async with lagging(world.registries[follower]):
                await api(leader).put(*missed)
            await api(follower).put(*last)
            results[case] = await state(api(follower))
        assert results == expected

        # A transaction that only reads sees the write too.
        await api(leader).put("kv/k?flags=1", b"")
        for flags in (2, 3):
            async with lagging(world.registries[follower]):
                await api(leader).put(f"kv/k?flags={flags}", b"")
            read = await api(follower).request("PUT", "txn", [{"KV": {"Verb": "get", "Key": "k"}}])
            assert json_of(read)["Results"][0]["KV"]["Flags"] == flags

        # The same through the registry's own API.
        registry, instance = world.registries[follower].service, payment(1)
        await registry.register(instance, persistent=True)
        async with lagging(world.registries[follower]):
            await world.registries[leader].service.deregister(instance.name)
        assert (await registry.register(instance, persistent=True)).created

        ahead, name = world.registries[leader].service, instance.name
        changes = {
            "report": lambda service, status: service.report(name, status),
            "override": lambda service, status: service.override(name, status),
        }
        for case, change in changes.items():
            await change(registry, Status.DOWN)
            async with lagging(world.registries[follower]):
                await change(ahead, Status.UP)
            await change(registry, Status.DOWN)
            await ahead.catalog.catch_up()
            assert ahead.catalog.entry(name).instance.status is Status.DOWN, case

        # An override ends with its instance, even if the next registration has no lease.
        await registry.register(instance._replace(ttl_s=3600))
        async with lagging(world.registries[follower]):
            await ahead.deregister(name)
        again = await registry.register(instance, persistent=True)
        assert (again.created, again.entry.valid_instance.override) == (True, None)


@on_loop
async def test_locks_and_leases_are_based_on_the_current_state(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b") as api:
        leader, follower = await api.opened.world.leader(), await api.opened.world.follower()
        ahead, behind = api(leader.member.config.name), api(follower.member.config.name)
        first, second = [
            json_of(await ahead.request("PUT", "session/create", {"LockDelay": "60s"}))["ID"]
            for _ in range(2)
        ]
        async with lagging(follower):
            await ahead.put(f"kv/counted?acquire={first}")
            await ahead.put(f"kv/counted?release={first}")
        await behind.put(f"kv/counted?acquire={second}")
        assert (await behind.get("kv/counted"))[0]["LockIndex"] == 2

        async with lagging(follower):
            await ahead.put(f"kv/delayed?acquire={first}")
            await ahead.put(f"session/destroy/{first}")
            await ahead.request("DELETE", "kv/delayed")
        assert json_of(await behind.request("PUT", f"kv/delayed?acquire={second}")) is False

        # A check that has moved to the node keeps its lease when its former service is removed.
        await ahead.put(*ADD_WEB_CHECK)
        async with lagging(follower):
            await ahead.put(*ADD_CHECK)
        await behind.put("agent/service/deregister/web")
        await leader.catalog.catch_up()
        assert any(
            each.lease for each in leader.catalog.table(CONSUL_CATALOG_PREFIX).by_key.values()
        )


@pytest.mark.patches
@on_loop
async def test_a_deposed_leader_moves_all_services_of_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        deposed, heir = await api.opened.world.leader(), await api.opened.world.follower()
        behind, ahead = api(deposed.member.config.name), api(heir.member.config.name)
        await behind.put(REGISTER, NODE)
        term = deposed.member.term
        await deposed.member.cluster.move_leader(heir.member.member_id, 10)
        async with lagging(deposed):
            await ahead.put(REGISTER, DB)
        monkeypatch.setattr(deposed.member.cluster, "caught_up_term", lambda: term)
        await behind.put(REGISTER, {**WEB, "Address": "10.0.0.2"})
        await deposed.catalog.catch_up()
        (db,) = deposed.catalog.entries(ServiceName("default", "db"))
        assert db.valid_instance.address == "10.0.0.2"


@pytest.mark.patches
@pytest.mark.parametrize("address", ["10.0.0.2", "10.0.0.1"], ids=["retry", "undo"])
@on_loop
async def test_the_next_request_completes_an_interrupted_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    async with serving(tmp_path) as api:
        registry = await api.opened.world.leader()
        for each in (WEB, DB):
            await api.put(REGISTER, each)
        update = RegistryService.update

        async def fail_for_db(self: Any, name: Any, *args: Any, **options: Any) -> Any:
            if name.service == "db":
                raise NO_SPACE
            return await update(self, name, *args, **options)

        with monkeypatch.context() as patch:
            patch.setattr(RegistryService, "update", fail_for_db)
            await api.rejected(REGISTER, {**NODE, "Address": "10.0.0.2"})
        await api.put(REGISTER, {**NODE, "Address": address})
        services = registry.catalog.services.values()
        assert [each.address for it in services for each in it.instances()] == [address] * 2


@pytest.mark.parametrize("address", ["[2001:db8::1]", "db.example.com:80", "10.0.0.9"])
@on_loop
async def test_an_unchanged_node_moves_no_service(tmp_path: Path, address: str) -> None:
    async with serving(tmp_path) as api:
        registry = await api.opened.world.leader()
        await api.register("own", Port=80)
        service = {"ID": "web", "Service": "web", "Port": 80}
        body = {"Node": "127.0.0.1", "Address": address, "Service": service}
        await api.put(REGISTER, body)
        revision = registry.catalog.revision
        await api.put(REGISTER, body)
        assert registry.catalog.revision == revision
        assert len((await api.get("catalog/node/127.0.0.1"))["Services"]) == 2
        (own,) = registry.catalog.entries(ServiceName("default", "own"))
        assert own.valid_instance.address == "127.0.0.1"


@on_loop
async def test_a_new_session_is_based_on_the_current_checks_and_node(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b") as api:
        leader, follower = await api.opened.world.leader(), await api.opened.world.follower()
        ahead, behind = api(leader.member.config.name), api(follower.member.config.name)

        async def create_after(status: str, node: str, checks: list[str]) -> int:
            check = {"Name": "disk", "Status": status}
            async with lagging(follower):
                await ahead.put("catalog/register", {"Node": node, "Address": "n", "Check": check})
            body = {"Node": node, "NodeChecks": checks}
            return (await behind.request("PUT", "session/create", body)).status

        assert await create_after("passing", "one", ["disk"]) == 200
        assert await create_after("critical", "one", ["disk"]) == 500
        assert await create_after("passing", "two", []) == 200
        assert [each["Node"] for each in await ahead.get("session/list")] == ["two"]
        assert len(leader.member.machine.leases) == 1
        await ahead.put("catalog/deregister", {"Node": "two"})
        await asyncio.sleep(1)
        assert await ahead.get("session/list") == []
