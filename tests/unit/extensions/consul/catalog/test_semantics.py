"""Results that the differential test found to differ from Consul's, with Consul's values."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import ConsulClient, serving


async def register(api: ConsulClient, node: str, id_: str = "", **fields: Any) -> None:
    service = {"Service": {"ID": id_, "Service": "web"}} if id_ else {}
    await api.put("catalog/register", {"Node": node, "Address": "10.0.0.1", **service, **fields})


async def column(api: ConsulClient, path: str, *fields: str) -> list[str]:
    return ["/".join(row[field] for field in fields) for row in await api.get(path)]


def ttl(check_id: str, status: str = "passing") -> dict[str, str]:
    return {"CheckID": check_id, "TTL": "1h", "Status": status}


@on_loop
async def test_order_of_results(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await register(api, "node-2", "a", Checks=[{"Name": "Z", "Status": "passing"}])
        await register(
            api, "node", "C", Checks=[{"Name": "b", "Status": "passing", "ServiceID": "C"}]
        )
        await register(
            api, "node", "b", Checks=[{"Name": "C", "Status": "passing", "ServiceID": "b"}]
        )
        await register(api, "Other", "a")
        await register(api, "first", "a", Checks=[{"Name": "y"}, {"Name": "x", "ServiceID": "a"}])
        assert await column(api, "catalog/nodes", "Node") == ["first", "node", "node-2", "Other"]
        assert (await column(api, "catalog/nodes?near=Other", "Node"))[0] == "Other"
        instances = await column(api, "catalog/service/web", "Node", "ServiceID")
        assert instances == ["first/a", "node/b", "node/C", "node-2/a", "Other/a"]
        assert await column(api, "health/state/any", "CheckID") == ["x", "y", "b", "C", "Z"]
        assert await column(api, "health/checks/web?tag=ignored", "CheckID") == ["x", "b", "C"]
        passing = await api.get("health/service/web?passing=T")
        assert [row["Node"]["Node"] for row in passing] == ["Other", "node", "node", "node-2"]


@on_loop
async def test_catalog_registration(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        body = {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web"}}
        for check in ({"Name": "c", "ServiceID": "unknown"}, {"Name": "c", "Node": "other"}):
            assert (await api.rejected("catalog/register", {**body, "Check": check}))[0] == 500
        assert await api.get("catalog/nodes") == []

        for output in ("first", "second"):
            checks = [
                {"Name": "own", "ServiceID": "web", "Output": output},
                {"Name": "shared", "Output": output},
            ]
            await api.put("catalog/register", {**body, "Checks": checks})
            assert await column(api, "health/node/n", "Output") == [output, output]
            (row,) = await api.get("health/service/web")
            if output == "first":  # the service never existed without its critical checks
                assert row["Service"]["CreateIndex"] == row["Service"]["ModifyIndex"]
        assert (row["Node"]["ID"], row["Node"]["TaggedAddresses"]) == ("", {})

        index = await api.index("health/checks/web")
        await register(api, "n", NodeMeta={"zone": "a"})
        assert await api.index("health/checks/web") > index
        assert len(await api.get("catalog/nodes?node-meta=zone:b&node-meta=zone:a")) == 1

        for name in ("n", "renamed"):
            await register(api, name, ID="40e4a748-2192-161a-0510-9bf59fe950b5")
        assert await column(api, "catalog/nodes", "Node") == ["renamed"]
        assert await api.get("catalog/service/web") == []


@on_loop
async def test_default_weights(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", Weights={"Passing": 3})
        await register(api, "a", Service={"Service": "web", "Weights": {"Passing": 3}})
        await register(api, "b", Service={"Service": "web", "Weights": {"Warning": 3}})
        weights = [row["ServiceWeights"] for row in await api.get("catalog/service/web")]
        assert [(each["Passing"], each["Warning"]) for each in weights] == [(3, 0), (3, 0), (1, 1)]


@on_loop
async def test_check_moves_to_its_latest_owner(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:

        async def checks() -> list[str]:
            rows = await column(api, "health/state/any", "CheckID", "ServiceID", "Status")
            return [row for row in rows if not row.startswith("serfHealth")]

        await api.register("old", Checks=[ttl("a", "warning"), ttl("b")])
        await api.register("new", Checks=[ttl("a"), ttl("b", "critical")])
        assert await checks() == ["a/new/warning", "b/new/passing"]
        await api.put("agent/check/register", {"Name": "a", "TTL": "1h"})
        await api.put("agent/check/fail/b")
        assert await checks() == ["a//warning", "b/new/critical"]
        await api.put("agent/check/register", {"Name": "a", "TTL": "1h", "ServiceID": "old"})
        assert await checks() == ["a/old/warning", "b/new/critical"]
        check = {"Node": "127.0.0.1", "Name": "a", "ServiceID": "new", "Status": "passing"}
        await api.put("txn", [{"Check": {"Verb": "set", "Check": check}}])
        assert await checks() == ["a/new/passing", "b/new/critical"]


@on_loop
async def test_maintenance_mode_acts_as_a_check(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:

        async def notes() -> list[str]:
            return [check["Notes"] for check in (await api.get("agent/checks")).values()]

        await api.register("web", ID="id")
        for path, check_id in (
            ("agent/maintenance", "_node_maintenance"),
            ("agent/service/maintenance/id", "_service_maintenance:id"),
        ):
            await api.put(f"{path}?enable=true&reason=first")
            await api.put(f"{path}?enable=true&reason=second")
            await api.register(check_id, ID="id")  # renames the service
            assert await notes() == ["first"]
            await api.put(f"agent/check/deregister/{check_id}")
            assert await notes() == []
        await api.put("agent/service/maintenance/id?enable=true")
        assert (await notes())[0].startswith("Maintenance mode is enabled for this service, but no")
        await api.put("agent/service/register?replace-existing-checks", {"Name": "web", "ID": "id"})
        assert await notes() == []
