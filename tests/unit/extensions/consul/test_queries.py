"""Tests the Consul prepared query endpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving


async def create(api: ConsulClient, **fields: Any) -> str:
    response = await api.request("POST", "query", fields)
    assert response.status == 200, response.text
    return json_of(response)["ID"]


async def ids(api: ConsulClient, path: str) -> list[str]:
    """Returns the service IDs that a query selects."""
    data = await api.get(path)
    return sorted(each["Service"]["ID"] for each in data["Nodes"])


@on_loop
async def test_queries(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for id_, tags, status in (
            ("w1", ["v1"], "passing"),
            ("w2", ["v1", "blue"], "warning"),
            ("w3", ["v2"], "passing"),
            ("w4", ["v1"], "critical"),
        ):
            check = {"TTL": "60s", "Status": status}
            await api.register("web", ID=id_, Tags=tags, Meta={"of": id_}, Check=check)
        first = await create(
            api, name="all", service={"service": "web"}, dns={"ttl": "10s"}
        )  # py-consul's spelling
        data = await api.get("query/all/execute")
        assert (data["Service"], data["Datacenter"], data["DNS"]) == ("web", "dc1", {"TTL": "10s"})
        assert await ids(api, f"query/{first}/execute") == ["w1", "w2", "w3"]
        assert len((await api.get("query/all/execute?limit=1"))["Nodes"]) == 1
        for name, fields, found in (
            ("passing", {"OnlyPassing": True}, ["w1", "w3"]),
            ("tagged", {"Tags": ["V1", "!blue"]}, ["w1"]),
            ("meta", {"ServiceMeta": {"of": "w3"}}, ["w3"]),
            ("far", {"Failover": {"NearestN": 2, "Datacenters": ["dc2"]}}, ["w1", "w2", "w3"]),
        ):
            await create(api, Name=name, Service={"Service": "web", **fields})
            assert await ids(api, f"query/{name}/execute") == found, name

        node = {"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "web", "ID": "w5"}}
        await api.put("catalog/register", node)
        await create(api, Name="near", Service={"Service": "web", "Near": "n2"})
        for path in ("near/execute", "all/execute?near=n2"):
            assert (await api.get(f"query/{path}"))["Nodes"][0]["Service"]["ID"] == "w5"
        await api.put("catalog/deregister", {"Node": "n2"})
        assert len(await api.get("query")) == 6
        (stored,) = await api.get(f"query/{first}")
        stored["Service"]["Tags"] = ["v2"]
        await api.put(f"query/{first}", stored)
        assert await ids(api, "query/all/execute") == ["w3"]

        web = {"Service": {"Service": "web"}}
        for body, text in (
            ({"Name": "all", **web}, "name 'all' aliases an existing query name"),
            ({"Name": "x"}, "Must provide a Service name to query"),
            ({"Name": "x", "DNS": {"TTL": "soon"}, **web}, "Bad DNS TTL 'soon'"),
            ({"Name": "x", "DNS": {"TTL": "-1s"}, **web}, "Bad DNS TTL '-1s'"),
            ({"Name": "x", "Session": "none", **web}, 'invalid session "none"'),
        ):
            status, data = await api.rejected("query", body, "POST")
            assert status == 500
            assert text in data
        assert (await api.rejected("query", {"Colour": 1}, "POST"))[0] == 400

        assert (await api.request("DELETE", f"query/{first}")).status == 200
        for path in (f"query/{first}", "query/all/execute"):
            assert await api.rejected(path, method="GET") == (404, "Query not found")
        assert "36 characters" in (await api.rejected("query/all", method="GET"))[1]


@on_loop
async def test_templates(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for service in ("web", "db"):
            await api.register(service)
        template = {"Type": "name_prefix_match"}
        await create(api, Template=template, Service={"Service": "${name.full}"})
        by_match = {**template, "Regexp": "^tpl-(.*)$"}
        await create(api, Name="tpl-", Template=by_match, Service={"Service": "${match(1)}"})
        assert await ids(api, "query/web/execute") == ["web"]
        assert await ids(api, "query/tpl-db/execute") == ["db"]
        explained = await api.get("query/tpl-db/explain")
        assert explained["Query"]["Service"]["Service"] == "db"

        for fields, text in (
            ({"Template": {**template, "Regexp": "^(a"}}, "Bad Regexp: missing )"),
            ({"Template": {"Type": "odd"}}, "Bad Template.Type 'odd'"),
        ):
            data = await api.rejected("query", {"Service": {"Service": "x"}, **fields}, "POST")
            assert text in data[1]
        unknown = {"Template": template, "Name": "y", "Service": {"Service": "${agent.x}"}}
        assert "unknown variable ${agent.x}" in (await api.rejected("query", unknown, "POST"))[1]


@on_loop
async def test_conflicts_and_missing_queries(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        web = {"Service": {"Service": "web"}}
        catch_all = {
            "Template": {"Type": "name_prefix_match"},
            "Service": {"Service": "${match(1)}"},
        }
        named, template = await create(api, Name="all", **web), await create(api, **catch_all)
        assert await ids(api, "query/anything/execute") == []
        both = {"NearestN": 1, "Targets": [{"Datacenter": "dc2"}]}
        missing = "query/00000000-0000-0000-0000-000000000000"
        for method, path, body, text in (
            ("POST", "query", {"Name": "ALL", **web}, "aliases an existing query name"),
            ("POST", "query", {"Name": named, **web}, "aliases an existing query ID"),
            ("POST", "query", catch_all, "empty name already exists"),
            ("POST", "query", _with_failover({"NearestN": -1}), "Bad NearestN"),
            ("POST", "query", _with_failover(both), "either Targets"),
            ("GET", f"query/{template}/execute", None, "not by ID"),
            ("PUT", missing, {"Name": "x", **web}, "non-existent"),
            ("DELETE", missing, None, "non-existent"),
        ):
            status, message = await api.rejected(path, body, method)
            assert (status, text in message) == (500, True), message
        await api.put(f"query/{template}", catch_all)


def _with_failover(failover: dict[str, Any]) -> dict[str, Any]:
    return {"Name": "far", "Service": {"Service": "web", "Failover": failover}}
