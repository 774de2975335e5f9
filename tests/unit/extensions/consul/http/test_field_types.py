"""A Go client rejects a whole response if one field has the wrong type. Consul's API must reject
such a field, and omit it if it was stored in another way."""

from __future__ import annotations

import json
from functools import reduce
from pathlib import Path
from typing import Any

from kvstore.extensions.consul.model.keys import EVENTS, QUERIES
from kvstore.store.statemachine.consul.records import SESSIONS, Session
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import ConsulClient, serving
from tests.unit.store.member.nodes import put

NODE = {"Node": "n", "Address": "10.0.0.1"}
UUID = "00000000-0000-4000-8000-000000000001"
DEEP = reduce(lambda inner, _: {"a": inner}, range(300), {})
WRONG_SERVICES: list[tuple[str, Any, Any]] = [
    ("Proxy", {"LocalServicePort": "80", "Mode": "direct"}, {"Mode": "direct"}),
    ("Proxy", {"local_service_port": 80.0}, {}),
    ("Proxy", {"Upstreams": [{"LocalBindPort": "1", "Datacenter": "a"}]},
     {"Upstreams": [{"Datacenter": "a"}]}),
    ("Proxy", {"Upstreams": {"DestinationName": "db"}}, {}),
    ("Proxy", {"MeshGateway": {"Mode": 1}}, {"MeshGateway": {}}),
    ("Proxy", {"Expose": {"Paths": [{"ListenerPort": 2**63}]}}, {"Expose": {"Paths": [{}]}}),
    ("Proxy", {"TransparentProxy": {"DialedDirectly": "yes"}}, {"TransparentProxy": {}}),
    *(("Proxy", {"Config": each}, {})
      for each in ([], {"a": [float("inf")]}, {"a": float("nan")}, {"a": 10**400}, DEEP)),
    ("Connect", {"Native": "true"}, {}),
    ("Connect", {"SidecarService": {"Port": "1"}}, {}),
    ("Locality", {"Zone": 1}, {}),
    ("Ports", [{"Name": "a", "Port": 1, "Default": 1}],
     [{"Name": "a", "Port": 1, "Default": False}]),
    ("TaggedAddresses", {"wan": {"Address": "a", "Port": 2**64}},
     {"wan": {"Address": "a", "Port": 0}}),
    ("TaggedAddresses", ["a"], {}),
    ("EnableTagOverride", "true", False),
    ("Kind", 1, None),
    ("SocketPath", [], None),
]  # fmt: skip
"""A field, a wrong value, and what clients see if that value is stored."""
WRONG_DEFINITIONS: list[dict[str, Any]] = [
    {"HTTP": 1}, {"Interval": "soon"}, {"Timeout": []}, {"Header": {"a": "b"}},
    {"Header": {"a": 0}}, {"TLSSkipVerify": "true"}, {"OutputMaxSize": -1},
]  # fmt: skip
WRONG_QUERIES: list[dict[str, Any]] = [
    {"NodeMeta": {"a": 1}}, {"ServiceMeta": {"a": []}}, {"Failover": {"NearestN": 2**64}},
    {"Failover": {"Targets": ["dc2"]}}, {"Failover": {"Targets": [{"Datacenter": 2}]}},
]  # fmt: skip


def service_writes(fields: dict[str, Any]) -> list[tuple[str, Any]]:
    service = {"Service": "web", **fields}
    return [
        ("agent/service/register", {"Name": "web", **fields}),
        ("catalog/register", {**NODE, "Service": service}),
        ("txn", [{"Service": {"Verb": "set", "Node": "n", "Service": service}}]),
    ]


def check_writes(definition: dict[str, Any]) -> list[tuple[str, Any]]:
    check = {"Node": "n", "CheckID": "up", "Definition": definition}
    return [
        ("catalog/register", {**NODE, "Check": check}),
        ("txn", [{"Check": {"Verb": "set", "Check": check}}]),
    ]


async def store(api: ConsulClient, key: bytes, value: Any) -> None:
    await put(api.opened.world.nodes.by_name["a"], key, json.dumps(value).encode())


async def store_instance(api: ConsulClient, **data: Any) -> None:
    instance = {"address": "host", "ports": {"http": 80}, "consul": data}
    await store(api, b"/kvstore/services/default/web/odd", instance)


@on_loop
async def test_wrong_types_are_rejected(tmp_path: Path) -> None:
    writes = [
        *(each for name, value, _ in WRONG_SERVICES for each in service_writes({name: value})),
        *(each for definition in WRONG_DEFINITIONS for each in check_writes(definition)),
        *service_writes({"Weights": {"Passing": 1, "Warning": 2**64}}),
        *service_writes({"Proxy": {"Misspelled": 1}}),
        *service_writes({"CreateIndex": "1"}),
        ("agent/service/register", {"Name": "web", "Weights": {"Passing": 1, "Warning": 65_536}}),
        ("agent/check/register", {"Name": "up", "TTL": "1h", "Token": 1}),
        ("session/create", {"Name": 0}),
    ]
    async with serving(tmp_path) as api:
        await api.put("catalog/register", NODE)
        for path, body in writes:
            assert (await api.request("PUT", path, body)).status == 400, (path, body)
        for fields in (*WRONG_QUERIES, {"Failover": 0}):
            query = {"Name": "q", "Service": {"Service": "web", **fields}}
            assert (await api.request("POST", "query", query)).status == 400, fields
        for path in ("catalog/services", "health/node/n", "session/list", "query"):
            assert not await api.get(path)


@on_loop
async def test_valid_values_are_returned(tmp_path: Path) -> None:
    config = {"a": [1.5, None, {"b": 2**64 - 1}], "protocol": "http"}
    proxy = {
        "Config": config,
        "Expose": {"Checks": True, "Paths": [{"Path": "/", "ListenerPort": 1}]},
        "EnvoyExtensions": [{"Name": "builtin/lua", "Arguments": config}],
        "AccessLogs": {"Enabled": True, "JSONFormat": "{}"},
    }
    snake = {"upstreams": [{"destination_name": "db", "local_bind_port": 1}], "Mode": None}
    upstreams = [{"DestinationName": "db", "LocalBindPort": 1}]
    async with serving(tmp_path) as api:
        for write in service_writes({"Proxy": proxy | snake, "TaggedAddresses": {"a": None}}):
            await api.put(*write)
            for row in await api.get("catalog/service/web"):
                assert row["ServiceProxy"] == {**proxy, "Upstreams": upstreams}
        for write in check_writes({"Interval": 10**10, "Timeout": "1m0s", "IntervalDuration": "x"}):
            await api.put(*write)
            (check,) = await api.get("health/node/n")
            assert check["Definition"] == {"Interval": "10s", "Timeout": "1m0s"}


@on_loop
async def test_stored_services_and_checks_are_readable(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for name, value, expected in WRONG_SERVICES:
            await store_instance(api, more={name: value}, warning=2**64)
            (row,) = await api.get("health/service/web?pretty")
            (on_node,) = (await api.get("catalog/node/host"))["Services"].values()
            assert row["Service"].get(name) == on_node.get(name) == expected, value
            assert on_node["Weights"] == {"Passing": 1, "Warning": 1}
        for definition in WRONG_DEFINITIONS:
            check = {"id": "up", "more": {**definition, "TCP": "a:1"}}
            await store_instance(api, checks=[check])
            node = {"external": True, "checks": [{"definition": check}]}
            await store(api, b"/kvstore/consul/catalog/nodes/host", node)
            rows = [row for row in await api.get("health/node/host") if row["CheckID"] == "up"]
            assert [row["Definition"] for row in rows] == [{"TCP": "a:1"}] * 2


@on_loop
async def test_other_stored_records_are_readable(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.register("web")
        for fields in WRONG_QUERIES:
            query = {"ID": UUID, "Name": "q", "Service": {"Service": "web", **fields}}
            await store(api, QUERIES + UUID.encode(), query)
            (listed,) = await api.get("query")
            assert [listed] == await api.get(f"query/{UUID}")
            assert listed == (await api.get("query/q/explain"))["Query"]
            assert listed["Service"]["Service"] == "web"
            assert not any(listed["Service"].get(name) for name in ("NodeMeta", "ServiceMeta"))
            assert listed["Service"]["Failover"].get("NearestN", 0) == 0
            assert listed["Service"]["Failover"].get("Targets", []) in ([], [{}], None)
            selects = "Failover" in fields
            assert len((await api.get("query/q/execute"))["Nodes"]) == selects

        session = json.loads(Session(UUID, lock_delay_ns=2**70).stored())
        await store(api, SESSIONS + UUID.encode(), session)
        assert (await api.get("session/list"))[0]["LockDelay"] == 2**63 - 1

        await store(api, EVENTS + b"a", {"ID": UUID, "Name": 1, "Version": "1", "TagFilter": []})
        await store(api, EVENTS + b"b", {"ID": UUID, "Name": "a", "Payload": 1})
        (event,) = await api.get("event/list")
        assert (event["Name"], event["Version"], event["TagFilter"]) == ("1", 1, "")
