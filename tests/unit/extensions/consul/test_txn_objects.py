"""Tests Consul transactions on nodes, services and checks."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from kvstore.model.names import (
    NODES_PREFIX,
    ServiceName,
)
from kvstore.pb.rpc_pb2 import AlarmRequest
from kvstore.registry.catalog import CatalogEntry
from kvstore.store.statemachine import MEMBER, CommandKind
from kvstore.store.statemachine.features import TEAMS
from kvstore.store.statemachine.quotas.commands import count_payload, set_payload
from kvstore.store.statemachine.quotas.table import Limits, Subject, SubjectKind
from tests.support.event_loops import on_loop
from tests.support.in_process.frontend_users import Users
from tests.unit.extensions.consul.acl.test_acl import node_of
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving

ADDRESS = "10.0.0.9"


def node(verb: str, name: str = "ext", **fields: Any) -> dict[str, Any]:
    return {"Node": {"Verb": verb, "Node": {"Node": name, **fields}}}


def service(verb: str, id: str, node: str = "ext", **fields: Any) -> dict[str, Any]:
    return {"Service": {"Verb": verb, "Node": node, "Service": {"ID": id, **fields}}}


def check(verb: str, id: str, **fields: Any) -> dict[str, Any]:
    return {"Check": {"Verb": verb, "Check": {"Node": "ext", "CheckID": id, **fields}}}


async def txn(consul: ConsulClient, *operations: Any) -> list[dict[str, Any]]:
    response = await consul.request("PUT", "txn", list(operations))
    assert response.status == 200, response.text
    results = json_of(response)["Results"]
    assert isinstance(results, list)
    return results


async def errors(consul: ConsulClient, *operations: Any) -> list[tuple[int, str]]:
    response = await consul.request("PUT", "txn", list(operations))
    assert response.status == 409, response.text
    return [(each["OpIndex"], each["What"]) for each in json_of(response)["Errors"]]


async def with_web(consul: ConsulClient) -> list[dict[str, Any]]:
    return await txn(
        consul,
        node("set", Address=ADDRESS, Meta={"rack": "4"}),
        {"KV": {"Verb": "set", "Key": "made", "Value": "eA=="}},
        service("set", "web-1", Service="Web_App", Port=80, Tags=["v1"]),
        check("set", "alive", Name="Alive", Status="passing", ServiceID="web-1", Output="ok"),
    )


@on_loop
async def test_all_kinds_in_one_revision(tmp_path: Path) -> None:
    async with serving(tmp_path) as consul:
        results = await with_web(consul)
        assert [next(iter(each)) for each in results] == ["Node", "KV", "Service", "Check"]
        at = results[0]["Node"]["ModifyIndex"]
        assert {each["ModifyIndex"] for result in results for each in result.values()} == {at}

        (found,) = await consul.get("health/service/Web_App?passing")
        assert found["Node"] == results[0]["Node"]
        assert found["Service"] == results[2]["Service"]
        assert found["Checks"][-1] == results[3]["Check"]
        assert (found["Service"]["Service"], found["Node"]["Meta"]) == ("Web_App", {"rack": "4"})
        read = await txn(consul, node("get"), service("get", "web-1"), check("get", "alive"))
        assert read == [results[0], results[2], results[3]]
        # DNS serves nodes from each member's catalog.
        catalog = next(iter(consul.opened.world.registries.values())).catalog
        assert json.loads(catalog.table(NODES_PREFIX).by_name["ext"][1])["meta"] == {"rack": "4"}
        await txn(consul, node("delete"))
        assert not catalog.table(NODES_PREFIX).by_name


@on_loop
async def test_failed_transaction_changes_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path) as consul:
        assert await errors(
            consul,
            node("set", Address=ADDRESS),
            service("set", "a", node="nowhere", Service="a"),
            node("get", "nowhere"),
            service("get", "a"),
            check("get", "a"),
            check("set", "a", ServiceID="a"),
            check("set", "a", Status="odd"),
            node("fly"),
            node("get-cas"),
            service("set", ""),
            node("set", "", Address=ADDRESS),
            node("set", "other"),
            {"KV": {"Verb": "get", "Key": "nothing"}},
            service("set", "b", Service="b", Address="no address"),
        ) == [
            (1, "Missing node registration"),
            (2, 'node "nowhere" doesn\'t exist'),
            (3, 'service "a" on node "ext" doesn\'t exist'),
            (4, 'check "a" on node "ext" doesn\'t exist'),
            (5, "Missing service registration"),
            (6, "Invalid check status: 'odd'"),
            (7, 'unknown Node verb "fly"'),
            (8, 'unknown Node verb "get-cas"'),
            (9, "Must provide the service's id or name"),
            (10, "Must provide node"),
            (11, "Must provide address"),
            (12, 'key "nothing" doesn\'t exist'),
            (13, "address 'no address' is neither an IP address nor a host name"),
        ]
        assert await consul.get("catalog/nodes") == []
        rejected = await consul.rejected(
            "txn", [{"Node": {"Verb": "set", "Node": {"Adress": "x"}}}]
        )
        assert rejected == (400, 'Request decode failed: json: unknown field "Adress"')


@on_loop
async def test_external_monitor_updates_checks_with_cas(tmp_path: Path) -> None:
    """This is how consul-esm works."""
    async with serving(tmp_path) as consul:
        await with_web(consul)
        await txn(consul, check("set", "ping", Name="Ping", Status="passing"))

        async def existing() -> Any:
            checks = await consul.get("health/node/ext")
            return next(each for each in checks if each["CheckID"] == "ping")

        before = await existing()
        data = [
            {"Check": {"Verb": "cas", "Check": {**before, "Status": "critical", "Output": str(n)}}}
            for n in range(8)
        ]
        # Of many concurrent updates with the same index, exactly one succeeds.
        answers = await asyncio.gather(*(consul.request("PUT", "txn", [each]) for each in data))
        assert sorted(each.status for each in answers) == [200] + 7 * [409]
        assert (await existing())["Status"] == "critical"
        assert await consul.get("health/service/Web_App?passing") == []
        stale = (0, 'failed to set check "ping" on node "ext", index is stale')
        assert await errors(consul, data[0]) == [stale]
        (removed,) = await errors(consul, check("delete-cas", "ping", ModifyIndex=1))
        assert removed[1] == 'failed to delete check "ping" on node "ext", index is stale'
        assert await txn(consul, check("delete", "ping"), check("delete", "ping")) == []
        assert len(await consul.get("health/service/Web_App?passing")) == 1


@on_loop
async def test_cas_of_a_check_ignores_the_transactions_other_checks(tmp_path: Path) -> None:
    """This is how consul-esm reports a batch of results."""
    async with serving(tmp_path) as consul:
        await with_web(consul)
        owners = {"ping": "", "disk": "", "ready": "web-1"}
        await txn(
            consul,
            *(check("set", id, Status="passing", ServiceID=owner) for id, owner in owners.items()),
        )
        stored = {each["CheckID"]: each for each in await consul.get("health/node/ext")}

        def fail(id: str, **fields: Any) -> dict[str, Any]:
            return check("cas", id, **{**stored[id], "Status": "critical", **fields})

        for first, second in (("ping", "disk"), ("alive", "ready")):
            for stale in (fail(first), fail(second, ModifyIndex=0), fail(second, ModifyIndex=1)):
                assert [at for at, _ in await errors(consul, fail(first), stale)] == [1]

        ids = ["ping", "disk", "alive", "ready"]
        await txn(consul, *map(fail, ids))
        failed = await consul.get("health/state/critical")
        assert {each["CheckID"] for each in failed} == set(ids)


async def fill_store(consul: ConsulClient) -> None:
    alarm = AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
    await node_of(consul).write_async(CommandKind.ALARM, alarm.SerializeToString(), MEMBER)


async def fill_quota(consul: ConsulClient) -> None:
    member, subject = node_of(consul), Subject(SubjectKind.PREFIX, b"/")
    await member.maintenance.features.demand(TEAMS)
    for payload in (set_payload([(subject, Limits(size_bytes=1))]), count_payload(subject)):
        await member.write_async(CommandKind.QUOTAS, payload, MEMBER)


@pytest.mark.parametrize("fill", [fill_store, fill_quota])
@pytest.mark.parametrize("check_id", ["alive", "ping"])
@on_loop
async def test_single_check_changes_its_status_without_space(
    tmp_path: Path, fill: Any, check_id: str
) -> None:
    async with serving(tmp_path) as consul:
        await with_web(consul)
        await txn(consul, check("set", "ping", Name="Ping", Status="passing"))
        await fill(consul)

        async def existing() -> Any:
            checks = await consul.get("health/node/ext")
            return next(each for each in checks if each["CheckID"] == check_id)

        failed = {**await existing(), "Status": "critical", "Output": "connection refused"}
        update = {"Check": {"Verb": "cas", "Check": failed}}
        for rejected in (
            [update, {"KV": {"Verb": "delete", "Key": "made"}}],
            [check("set", "new", Name="New", Status="critical")],
            [check("set", "new", Name="New", Status="critical", ServiceID="web-1")],
        ):
            assert (await consul.request("PUT", "txn", rejected)).status == 429

        answers = await asyncio.gather(*(consul.request("PUT", "txn", [update]) for _ in range(8)))
        assert sorted(each.status for each in answers) == [200] + 7 * [409]
        (result,) = json_of(min(answers, key=lambda each: each.status))["Results"]
        assert result["Check"]["ModifyIndex"] == (await existing())["ModifyIndex"]
        assert await consul.get("health/service/Web_App?passing") == []

        recovered = {**await existing(), "Status": "passing", "Output": "x" * 100}
        await txn(consul, {"Check": {"Verb": "cas", "Check": recovered}})
        assert len(await consul.get("health/service/Web_App?passing")) == 1


@on_loop
async def test_services_follow_node_address_and_deletion(tmp_path: Path) -> None:
    async with serving(tmp_path) as consul:
        await with_web(consul)
        await txn(consul, node("set", Address="10.0.0.10"), service("set", "db", Service="db"))
        rows = await consul.get("catalog/service/Web_App")
        assert [(row["Address"], row["ServiceAddress"]) for row in rows] == [("10.0.0.10", "")]
        done = await txn(
            consul,
            service("delete", "db"),
            service("set", "web-1", Service="web2", Port=81),  # renames the service
            service("get", "web-1"),
        )
        assert done[0] == done[1]
        assert sorted(await consul.get("catalog/services")) == ["web2"]
        (found,) = await consul.get("health/service/web2")
        assert [each["CheckID"] for each in found["Checks"]] == ["alive"]
        index = found["Node"]["ModifyIndex"]
        assert await errors(consul, node("delete-cas", ModifyIndex=index + 1))
        await txn(consul, node("delete-cas", ModifyIndex=index), node("delete", "nowhere"))
        assert await consul.get("catalog/nodes") == []
        assert await consul.get("catalog/services") == {}


@on_loop
async def test_transaction_preserves_heartbeat_check(tmp_path: Path) -> None:
    async with serving(tmp_path) as consul:
        checks = [{"TTL": "30s", "Status": "passing"}, {"TTL": "60s", "Status": "passing"}]
        await consul.register("pay", Checks=checks)
        (row,) = await consul.get("catalog/service/pay")
        registry = next(iter(consul.opened.world.registries.values()))

        def stored() -> CatalogEntry:
            (entry,) = registry.catalog.services[ServiceName("default", "pay")].entries.values()
            return entry

        def removed(number: int) -> Any:
            data = {"Node": row["Node"], "CheckID": f"service:pay:{number}"}
            return {"Check": {"Verb": "delete", "Check": data}}

        before = stored()
        assert before.lease
        await txn(consul, service("set", "pay", row["Node"], Service="pay", Port=9))
        after = stored()
        assert (after.lease, after.valid_instance.ttl_s, after.valid_instance.port) == (
            before.lease,
            30,
            9,
        )
        assert after.valid_instance.check == before.valid_instance.check
        ((_, expected_error),) = await errors(consul, removed(1))
        assert "the service's heartbeat" in expected_error
        await txn(consul, removed(2))
        await txn(consul, removed(1))
        # Without TTL checks, the service stays until it is deregistered.
        assert (stored().lease, stored().valid_instance.ttl_s) == (0, 0)
        await txn(consul, service("delete", "pay", row["Node"]))
        assert await consul.get("catalog/services") == {}


@on_loop
async def test_denied_transaction_changes_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path) as consul:
        await with_web(consul)
        users = Users(consul.opened)
        await users.add("al", b"/kvstore/services/default/", b"/consul/kv/")
        await users.enable()
        al = consul("", **{"X-Consul-Token": await users.token("al")})
        write = {"KV": {"Verb": "set", "Key": "made", "Value": "eQ=="}}
        ((place, expected_error),) = await errors(al, write, node("set", Address="10.0.0.10"))
        assert (place, expected_error.partition(":")[0]) == (1, "Permission denied")
        ((place, expected_error),) = await errors(consul, service("get", "web-1"))
        assert (place, expected_error.partition(":")[0]) == (0, "Permission denied")
        root = consul("", **{"X-Consul-Token": await users.token("root")})
        read = {"KV": {"Verb": "get", "Key": "made"}}
        (found,) = await txn(root, read)
        assert found["KV"]["Value"] == "eA=="


@on_loop
async def test_lease_revocation_failure_does_not_fail_request(tmp_path: Path) -> None:
    """Permission to deregister a service does not imply permission to revoke its second check's
    lease."""
    async with serving(tmp_path) as consul:
        for name in ("pay", "cart"):
            await consul.register(name, Checks=[{"TTL": "30s"}, {"TTL": "60s"}])
        (row,) = await consul.get("catalog/service/pay")
        users = Users(consul.opened)
        await users.add("al", b"/kvstore/services/default/")
        await users.enable()
        al = consul("", **{"X-Consul-Token": await users.token("al")})
        assert await txn(al, service("delete", "pay", row["Node"])) == []
        await al.put("agent/service/deregister/cart")
