"""Tests the catalog and health read endpoints."""

from __future__ import annotations

import asyncio
import gzip
from pathlib import Path
from threading import current_thread
from typing import Any
from unittest.mock import patch
from urllib.parse import quote

from kvstore.extensions.consul.http.response import SharedBody
from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import json_of, serving


@on_loop
async def test_unknown_and_missing_names(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for path in ("health/service/none", "catalog/service/none", "health/service/web/"):
            response = await api.request("GET", path)
            assert (response.status, response.text) == (200, "[]")
            assert int(response.headers["X-Consul-Index"]) >= 1
        assert await api.get("catalog/node/none") is None
        assert await api.get("catalog/node-services/none") == {"Node": None, "Services": None}
        assert await api.get("health/state/odd") == []
        assert await api.get("health/connect/web") == []
        for path, expected_error in (
            ("health/service/", "Missing service name"),
            ("health/state/", "Missing check state"),
            ("catalog/node/", "Missing node name"),
        ):
            assert await api.rejected(path, method="GET") == (400, expected_error)
        assert await api.rejected("agent/service/none", method="GET") == (
            404,
            "unknown service ID: none",
        )


@on_loop
async def test_common_methods_and_parameters(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", Tags=["x" * 100] * 20)
        for method in ("HEAD", "POST"):
            response = await api.request(method, "catalog/services")
            assert (response.status, response.headers["Allow"]) == (405, "OPTIONS,GET")
        response = await api.request("OPTIONS", "agent/service/register")
        assert (response.status, response.headers["Allow"]) == (200, "OPTIONS,PUT")
        response = await api.request("GET", "agent/services/")
        assert response.status == 404
        for path in ("catalog/services", "health/service/web", "agent/services"):
            assert await api.rejected(f"{path}?dc=dc9", method="GET") == (
                500,
                "No path to datacenter",
            )
            both = await api.rejected(f"{path}?stale&consistent", method="GET")
            assert both[0] == 400
            plain, pretty = (
                await api.request("GET", path),
                await api.request("GET", f"{path}?pretty"),
            )
            assert json_of(plain) == json_of(pretty)
        plain = await api("", **{"Accept-Encoding": "identity"}).request(
            "GET", "health/service/web"
        )
        assert "\n" not in plain.text
        assert plain.headers["X-Consul-Effective-Consistency"] == "leader"
        pretty = await api("", **{"Accept-Encoding": "identity"}).request(
            "GET", "catalog/services?pretty"
        )
        assert pretty.text.startswith('{\n    "web": [\n        "xxx')
        stale = await api.request("GET", "health/service/web?stale")
        assert stale.headers["X-Consul-Effective-Consistency"] == "stale"
        assert stale.headers["Content-Encoding"] == "gzip"
        existing = await api.request("GET", "health/service/web?consistent&index=1")
        assert existing.headers["X-Consul-Effective-Consistency"] == "consistent"
        for query, expected_error in (
            ("wait=10", "Invalid wait time"),
            ("index=x", "Invalid index"),
            ("index=-1", "Invalid index"),
            ("passing=abc", "Invalid value for ?passing"),
            ("max_stale=abc", 'Invalid max_stale value "abc"'),
        ):
            rejected = await api.rejected(f"health/service/web?{query}", method="GET")
            assert rejected == (400, expected_error)


@on_loop
async def test_response_reports_missing_leader(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as api:
        await api.register("web")
        response = await api.request("GET", "health/service/web")
        assert response.headers["X-Consul-Knownleader"] == "true"
        first, *others = api.opened.world.registries.values()
        for registry in others:
            await registry.stop()
            await registry.member.stop()
        await until_async(lambda: not first.service.has_leader)
        old = await api.request("GET", "health/service/web?stale")
        assert (old.headers["X-Consul-Knownleader"], old.text) == ("false", response.text)


@on_loop
async def test_instance_filters(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web", ID="web-1", Port=80, Tags=["v1", "blue"], Meta={"zone": "a"})
        await api.register("web", ID="web-2", Check={"TTL": "60s", "Status": "warning"})
        external = {
            "Node": "rack",
            "Address": "10.0.0.9",
            "NodeMeta": {"dc": "north"},
            "Service": {"Service": "web", "ID": "web-3", "Tags": ["v1"]},
        }
        response = await api.request("PUT", "catalog/register", external)
        assert (response.status, response.text) == (200, "true")

        async def ids(query: str, path: str = "health/service/web") -> list[str]:
            rows = await api.get(f"{path}?{query}")
            return [row["Service"]["ID"] if "Service" in row else row["ServiceID"] for row in rows]

        assert await ids("") == ["web-1", "web-2", "web-3"]
        assert await ids("tag=v1&tag=blue") == ["web-1"]
        assert await ids("tag=V1&tag=Blue") == ["web-1"]
        assert await ids("tag=v1&tag=no") == []
        assert await ids("tag=") == []
        assert await ids("passing") == await ids("passing=1") == ["web-1", "web-3"]
        assert await ids("passing=false") == await ids("") == await ids("", "catalog/service/web")
        assert await ids("node-meta=dc:north") == ["web-3"]
        assert await ids("near=rack") == ["web-3", "web-1", "web-2"]
        assert await ids('filter=Service.Tags%20contains%20"v1"') == ["web-1", "web-3"]
        flat = "filter=ServiceTags%20contains%20v1"
        assert await ids(flat, "catalog/service/web") == ["web-1", "web-3"]
        status, text = await api.rejected(
            "catalog/service/web?filter=Service.Tags%20contains%20v1", method="GET"
        )
        assert status == 500
        assert text.startswith("Failed to create boolean expression evaluator: Selector")
        assert await api.get("catalog/services?node-meta=dc:north") == {"web": ["v1"]}
        for test, tags in (
            ("ServiceMeta.zone == a", ["blue", "v1"]),
            ("NodeMeta.dc == north", ["v1"]),
            ("ServicePort == 80 or ServiceID == `web-3`", ["blue", "v1"]),
            ("ServiceTags is empty", []),
        ):
            assert await api.get(f"catalog/services?filter={quote(test)}") == {"web": tags}
        assert await api.get("catalog/services?filter=ServiceName%20==%20db") == {}
        nodes = await api.get("catalog/nodes?filter=Meta.dc%20==%20north")
        assert [node["Node"] for node in nodes] == ["rack"]
        assert list(await api.get("agent/services?filter=Port%20==%2080")) == ["web-1"]


@on_loop
async def test_agent_health_status_codes(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for status in ("passing", "warning", "critical"):
            check = {"TTL": "60s", "Status": status}
            await api.register("web", ID=status, Check=check)
        codes = {"passing": 200, "warning": 429, "critical": 503, "none": 404}
        for id_, code in codes.items():
            response = await api.request("GET", f"agent/health/service/id/{id_}")
            data = json_of(response)["AggregatedStatus"]
            assert (response.status, data) == (code, "critical" if id_ == "none" else id_)
            text = await api.request("GET", f"agent/health/service/id/{id_}?format=text")
            assert text.status == code
            assert text.text == (id_ if id_ != "none" else "ServiceId none not found")
        response = await api.request("GET", "agent/health/service/name/web")
        assert (response.status, len(json_of(response))) == (503, 3)
        assert (await api.request("GET", "agent/health/service/name/no")).status == 404
        states = await api.get("health/state/warning")
        assert [check["ServiceID"] for check in states] == ["warning"]
        assert len(await api.get("health/checks/web")) == 3
        assert len(await api.get("health/node/127.0.0.1")) == 4  # including serfHealth


@on_loop
async def test_catalog_registration_of_nodes(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        check = {"CheckID": "up", "Name": "up", "Status": "passing"}
        service = {"Service": "db", "Port": 5432}
        node = {"Node": "n1", "Address": "10.0.0.1"}
        await api.put("catalog/register", {**node, "Service": service, "Check": check})
        (entry,) = await api.get("health/service/db?passing")
        assert [each["CheckID"] for each in entry["Checks"]] == ["up"]
        assert (entry["Node"]["Address"], entry["Service"]["Address"]) == ("10.0.0.1", "")
        # A node's check and address apply to all of its services.
        await api.put("catalog/register", {**node, "Check": {**check, "Status": "critical"}})
        assert await api.get("health/service/db?passing") == []
        assert await api.get("health/checks/db") == []
        nowhere = await api.rejected("catalog/register", {"Node": "n1", "Address": "no address"})
        assert nowhere[0] == 400
        assert len(await api.get("health/service/db")) == 1
        await api.put("catalog/register", {"Node": "n1", "Address": "10.0.0.2"})
        (registry,) = api.opened.world.registries.values()
        (stored,) = next(iter(registry.catalog.services.values())).instances()
        assert (stored.address, stored.port) == ("10.0.0.2", 5432)
        assert stored.status is Status.DOWN, "DNS would still return it"
        own = {**check, "CheckID": "own", "ServiceID": "db", "Status": "warning"}
        await api.put("catalog/register", {"Node": "n1", "SkipNodeUpdate": True, "Check": own})
        assert [each["Status"] for each in await api.get("health/checks/db")] == ["warning"]
        for body, expected_error in (
            ({"Node": "n2"}, "Must provide address if SkipNodeUpdate is not set"),
            ({"Address": "10.0.0.1"}, "Must provide node"),
            ({**node, "Service": {}}, "service name (Service.Service) is required"),
            (
                {**node, "Check": {**check, "ServiceID": "zzz"}},
                "Unknown service ID 'zzz' for check ID 'up'",
            ),
        ):
            assert await api.rejected("catalog/register", body) == (500, expected_error)
        await api.put("catalog/deregister", {"Node": "n1", "CheckID": "up"})
        assert len(await api.get("health/node/n1")) == 1
        for _ in range(2):
            await api.put("catalog/deregister", {"Node": "n1"})
        assert await api.get("catalog/node/n1") is None
        assert await api.get("catalog/services") == {}
        assert await api.rejected("catalog/deregister", {}) == (500, "Must provide node")


@on_loop
async def test_instances_from_other_apis_are_listed(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        (registry,) = api.opened.world.registries.values()
        requested = Instance("default", "pay", "pay-1", "10.0.0.3", {"http": 80}, zone="a")
        await registry.service.register(requested._replace(reported=Status.DEGRADED, ttl_s=60))
        (entry,) = await api.get("health/service/pay")
        assert entry["Node"]["Node"] == "10.0.0.3"
        assert (entry["Service"]["ID"], entry["Service"]["Meta"]) == ("pay-1", {"zone": "a"})
        assert [each["Status"] for each in entry["Checks"]] == ["passing", "warning"]
        assert list((await api.get("catalog/node/10.0.0.3"))["Services"]) == ["pay-1"]


@on_loop
async def test_services_sharing_instance_id_and_address(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        (registry,) = api.opened.world.registries.values()
        for service in ("pay", "web"):
            requested = Instance("default", service, "host-1", "10.0.0.3", {"http": 80}, ttl_s=60)
            await registry.service.register(requested)
        pay, web = (InstanceName("default", service, "host-1") for service in ("pay", "web"))
        assert len(await api.get("health/node/10.0.0.3")) == 3
        await registry.service.deregister(web)
        await registry.service.report(pay, Status.DOWN)
        (entry,) = await api.get("health/service/pay")
        assert [each["Status"] for each in entry["Checks"]] == ["passing", "critical"]
        assert list((await api.get("catalog/node/10.0.0.3"))["Services"]) == ["host-1"]
        await registry.service.deregister(pay)
        assert await api.get("catalog/nodes") == []


@on_loop
async def test_registration_does_not_replace_other_applications(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        (registry,) = api.opened.world.registries.values()
        other = Instance("default", "pay", "host-1", "127.0.0.1", {"http": 80}, ttl_s=60)
        await registry.service.register(other)
        await api.register("web", ID="host-1", Check={"TTL": "60s"})
        assert await api.get("catalog/services") == {"pay": [], "web": []}
        await registry.service.report(other.name, Status.DEGRADED)
        await api.put("agent/check/pass/service:host-1")
        await api.put("agent/service/deregister/host-1")
        assert await api.get("catalog/services") == {"pay": []}


@on_loop
async def test_invalid_consul_extra_data_is_tolerated(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        (registry,) = api.opened.world.registries.values()
        odd = {"tags": [{}, 1], "meta": {"a": []}, "id": 1, "checks": [{"id": "c", "name": []}]}
        results = {"results": {"c": {"status": []}, "_node": {"status": {}}}}
        requested = Instance("default", "pay", "pay-1", "10.0.0.3", {"http": 80}, check=results)
        await registry.service.register(requested._replace(extra={"consul": odd}), persistent=True)
        (entry,) = await api.get("health/service/pay")
        assert (entry["Service"]["ID"], entry["Service"]["Tags"]) == ("pay-1", [])
        assert entry["Service"]["Meta"] == {}
        assert await api.get("catalog/services") == {"pay": []}


@on_loop
async def test_indexing_error_in_one_instance_does_not_block_others(tmp_path: Path) -> None:
    class Unreadable(dict[str, Any]):
        def get(self, key: str, default: Any = None) -> Any:
            assert key != "consul"
            return default

    complaints: list[Any] = []
    async with serving(tmp_path) as api:
        (registry,) = api.opened.world.registries.values()
        asyncio.get_running_loop().set_exception_handler(lambda _, data: complaints.append(data))
        for name, extra in (("odd", Unreadable(field=1)), ("pay", {})):
            requested = Instance("default", name, "1", "10.0.0.3", {"http": 80}, extra=extra)
            await registry.service.register(requested, persistent=True)
        assert await api.get("catalog/services") == {"pay": []}
    assert len(complaints) == 1


@on_loop
async def test_large_response_is_compressed_once_in_a_thread() -> None:
    threads = []

    def zipping(plain: bytes) -> bytes:
        threads.append(current_thread())
        return gzip.compress(plain)

    with patch("kvstore.extensions.consul.http.response.gzip_body", zipping):
        packed = SharedBody(b"x" * 100_000)
        zipped, *others = await asyncio.gather(*(packed.zipped() for _ in range(3)))
        assert gzip.decompress(zipped) == packed.raw
        assert all(each is zipped for each in others)
    (thread,) = threads
    assert thread is not current_thread()


@on_loop
async def test_cluster_status_endpoints(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c", datacenter="north") as api:
        config = (await api.get("agent/self"))["Config"]
        assert (config["Datacenter"], config["NodeName"]) == ("north", "127.0.0.1")
        assert config["Version"].startswith("1.")
        members = await api.get("agent/members")
        assert {member["Name"]: member["Status"] for member in members} == dict.fromkeys("abc", 1)
        peers = await api.get("status/peers")
        assert len(peers) == 3
        assert await api.get("status/leader") in peers
        raft = await api.get("operator/raft/configuration")
        assert [server["Leader"] for server in raft["Servers"]].count(True) == 1
        assert await api.get("catalog/datacenters") == ["north"]
        assert await api.get("coordinate/nodes") == await api.get("config/service-defaults") == []
        assert (await api.rejected("config/service-defaults/x", method="GET"))[0] == 404
        assert (await api.rejected("acl/tokens", method="GET"))[0] == 401
        # A consistent read sees a write made through another member.
        await api("a").register("web", ID="web-1", Check={"TTL": "60s"})
        await api("b").put("agent/check/pass/service:web-1")
        assert len(await api("c").get("health/service/web?passing&consistent")) == 1
        await api("c").put("agent/service/deregister/web-1")
        await api("a").put("agent/check/register", {"Name": "mem", "TTL": "60s"})
        await api("b").put("agent/check/pass/mem")
        await api("c").put("agent/check/deregister/mem")
