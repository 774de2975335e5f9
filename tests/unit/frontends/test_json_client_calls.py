"""Replays the calls that real clients make to etcd's JSON API, and checks what each expects in the
responses.

Each function models one client at the version whose source was studied. Set KVSTORE_API_TARGET to
run the calls against another server, such as etcd.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from kvstore.client.keys import prefix_end
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import run_simulated
from tests.support.time_limits import within_s
from tests.unit.frontends.test_etcd_json import Service, b64, service

EXTERNAL = os.environ.get("KVSTORE_API_TARGET", "")
LONG = "x" * 40_000
"""Larger than one output chunk."""

CLIENTS: dict[str, Callable[[Service], Awaitable[None]]] = {}


def calls(name: str) -> Callable[[Callable[[Service], Awaitable[None]]], None]:
    """Registers a client's call sequence."""

    def add(client: Callable[[Service], Awaitable[None]]) -> None:
        CLIENTS[name] = client

    return add


def below(prefix: str) -> dict[str, str]:
    """Returns the key range of a prefix."""
    return {"key": b64(prefix), "range_end": b64(prefix_end(prefix.encode()))}


async def call_ok(api: Service, path: str, body: Any) -> Any:
    """Makes a request that must succeed, and returns the response object with its header."""
    async with api.post(path, body, headers={"Content-Type": "application/json"}) as response:
        text = await response.text()
        assert response.status == 200, text
        return json.loads(text)


async def version(api: Service) -> tuple[int, int]:
    """Returns the server version, which every client fetches first to choose its paths."""
    async with api.session.get(f"{api.url}/version") as response:
        result = json.loads(await response.text())
    major, minor, _ = (int(part) for part in result["etcdserver"].split("."))
    assert [int(part) for part in result["etcdcluster"].split(".")][:2] == [major, minor]
    return major, minor


async def chunk(response: aiohttp.ClientResponse) -> bytes:
    """Reads one HTTP chunk, as some clients do. Skips chunks that hold only a newline, which etcd
    may send."""
    data = b"\n"
    while data == b"\n":
        data, ended = await response.content.readchunk()
        while not ended:
            more, ended = await response.content.readchunk()
            data += more
    return data


# ---- PostgreSQL ---------------------------------------------------------------------------------


@calls("Patroni 4.1.5")
async def _patroni(api: Service) -> None:
    assert await version(api) >= (3, 4)
    members = (await call_ok(api, "cluster/member/list", {}))["members"]
    assert [url for member in members for url in member.get("clientURLs", [])]
    login = {"name": "patroni", "password": "secret"}
    _, refused = await api.call_raw("auth/authenticate", login)  # Patroni continues without a token
    not_enabled = 9, "etcdserver: authentication is not enabled"
    assert (refused["code"], refused["message"]) == not_enabled

    lease = (await call_ok(api, "lease/grant", {"TTL": 30}))["ID"]
    assert isinstance(lease, str)
    assert (await call_ok(api, "lease/keepalive", {"ID": lease}))["result"]["TTL"] == "30"
    assert "TTL" not in (await call_ok(api, "lease/keepalive", {"ID": "77"}))["result"]

    shop = "/service/shop/"
    leader = {"key": b64(shop + "leader"), "value": b64("one"), "lease": lease}
    put = [{"request_put": leader}]
    absent = {"key": leader["key"], "target": "CREATE", "create_revision": "0"}
    assert (await call_ok(api, "kv/txn", {"compare": [absent], "success": put}))[
        "succeeded"
    ] is True
    assert "succeeded" not in await call_ok(api, "kv/txn", {"compare": [absent], "success": put})
    mine = {"key": leader["key"], "target": "VALUE", "value": leader["value"]}
    again = {"request_txn": {"compare": [absent], "success": put}}
    renewed = {"compare": [mine], "success": put, "failure": [again]}
    assert (await call_ok(api, "kv/txn", renewed))["succeeded"] is True

    found = await call_ok(api, "kv/range", {**below(shop), "serializable": True})
    (node,) = found["kvs"]
    assert (node["lease"], node["value"]) == (lease, leader["value"])
    revision = found["header"]["revision"]
    assert found["header"]["raft_term"].isdigit() and found["header"]["cluster_id"].isdigit()

    create = {**below(shop), "start_revision": revision, "filters": []}
    async with api.post("watch", {"create_request": create}) as watch:
        assert "created" in json.loads(await watch.content.readline())["result"]
        (event,) = json.loads(await watch.content.readline())["result"]["events"]
        assert event["kv"]["mod_revision"] == revision, (
            "the watch starts at the revision that was read"
        )
        delete = [{"request_delete_range": {"key": leader["key"]}}]
        assert (await call_ok(api, "kv/txn", {"compare": [mine], "success": delete}))["succeeded"]
        (event,) = json.loads(await watch.content.readline())["result"]["events"]
        assert (event["type"], event["kv"]["key"]) == ("DELETE", leader["key"])
        watch.close()

    renewed = await call_ok(api, "kv/txn", renewed)
    assert renewed["responses"][0]["response_txn"]["succeeded"] is True
    other = {"key": leader["key"], "target": "MOD", "mod_revision": revision}
    assert "succeeded" not in await call_ok(api, "kv/txn", {"compare": [other], "success": delete})
    status, gone = await api.call_raw("kv/put", {**leader, "lease": "77"})
    assert (status, gone["code"]) == (404, 5)
    assert gone["message"] == "etcdserver: requested lease not found"
    assert (await call_ok(api, "kv/deleterange", below(shop)))["deleted"] == "1"


# ---- Gateways -----------------------------------------------------------------------------------


@calls("APISIX, through lua-resty-etcd 1.10")
async def _apisix(api: Service) -> None:
    await version(api)
    for folder in ("routes", "upstreams"):  # as `apisix init` does
        await call_ok(api, "kv/put", {"key": b64(f"/edge/{folder}/"), "value": b64("init_dir")})
    defaults = dict.fromkeys(
        (
            *("limit", "revision", "sort_order", "sort_target", "min_mod_revision"),
            *("max_mod_revision", "min_create_revision", "max_create_revision"),
        ),
        0,
    )
    defaults |= dict.fromkeys(("serializable", "keys_only", "count_only"), False)
    found = await call_ok(api, "kv/range", {**below("/edge/routes/"), **defaults})
    assert [kv["value"] for kv in found["kvs"]] == [b64("init_dir")]
    assert "kvs" not in await call_ok(api, "kv/range", {**below("/edge/none"), **defaults})

    key, text = b64("/edge/routes/1"), b64('{"uri":"/hello"}')
    first = await call_ok(api, "kv/put", {"key": key, "value": text, "prev_kv": True})
    assert "prev_kv" not in first, "APISIX would return 200 instead of 201"
    assert "prev_kv" in await call_ok(api, "kv/put", {"key": key, "value": text, "prev_kv": True})
    lease = (await call_ok(api, "lease/grant", {"TTL": 60, "ID": 0}))["ID"]
    (kv,) = (await call_ok(api, "kv/range", {"key": key, **defaults}))["kvs"]
    old = {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": kv["mod_revision"]}
    put = {"requestPut": {"key": key, "value": text, "lease": lease}}
    assert (await call_ok(api, "kv/txn", {"compare": [old], "success": [put]}))["succeeded"] is True
    new = {"key": key, "target": "CREATE", "createRevision": 0}
    assert not (await call_ok(api, "kv/txn", {"compare": [new], "success": [put]})).get("succeeded")
    asked = {"ID": lease, "keys": True}
    assert (await call_ok(api, "kv/lease/timetolive", asked))["keys"] == [key]
    assert (await call_ok(api, "lease/keepalive", {"ID": lease}))["result"]["ID"] == lease

    create = {**below("/edge/"), "start_revision": int(first["header"]["revision"])}
    async with api.post("watch", {"create_request": create}) as watch:
        assert json.loads(await watch.content.readline())["result"]["created"] is True
        events: list[Any] = []
        while len(events) < 3:
            events += json.loads(await watch.content.readline())["result"]["events"]
        assert [event["kv"]["key"] for event in events] == [key] * 3
        await call_ok(api, "kv/lease/revoke", {"ID": lease})
        (event,) = json.loads(await watch.content.readline())["result"]["events"]
        assert event["type"] == "DELETE" and "value" not in event["kv"]
        watch.close()
    assert "deleted" not in await call_ok(api, "kv/deleterange", {"key": key}), (
        "APISIX maps this to 404"
    )


@calls("APISIX, after a compaction")
async def _apisix_compacted(api: Service) -> None:
    """APISIX reloads everything if a watch response has `compact_revision`."""
    revision = (await call_ok(api, "kv/put", {"key": b64("old")}))["header"]["revision"]
    await call_ok(api, "kv/put", {"key": b64("old")})
    await call_ok(api, "kv/compaction", {"revision": int(revision) + 1})
    create = {**below("old"), "start_revision": int(revision)}
    async with api.post("watch", {"create_request": create}) as watch:
        result = json.loads(await watch.content.readline())["result"]
        while "compact_revision" not in result:
            result = json.loads(await watch.content.readline())["result"]
        assert int(result["compact_revision"]) == int(revision) + 1
        assert result["canceled"] is True
        watch.close()


# ---- OpenStack ----------------------------------------------------------------------------------


@calls("Python, etcd3gw 2.8.0")
async def _etcd3gw(api: Service) -> None:
    assert await version(api) >= (3, 4)
    status = await call_ok(api, "maintenance/status", {})
    members = (await call_ok(api, "cluster/member/list", {}))["members"]
    assert status["leader"] in [member["ID"] for member in members]
    lease = int((await call_ok(api, "lease/grant", {"TTL": 30, "ID": 0}))["ID"])
    key, value = b64("/locks/a"), b64("me")
    taking = {
        "compare": [{"key": key, "result": "EQUAL", "target": "CREATE", "create_revision": 0}],
        "success": [{"request_put": {"key": key, "value": value, "lease": lease}}],
        "failure": [{"request_range": {"key": key}}],
    }
    assert (await call_ok(api, "kv/txn", taking))["succeeded"] is True
    assert "succeeded" not in await call_ok(api, "kv/txn", taking)
    assert int((await call_ok(api, "kv/lease/timetolive", {"ID": lease}))["TTL"]) > 0
    assert (await call_ok(api, "lease/keepalive", {"ID": lease}))["result"]["TTL"] == "30"
    ordered = {"sort_order": 2, "sort_target": 3}
    found = await call_ok(api, "kv/range", {**below("/locks/"), **ordered})
    assert [kv["value"] for kv in found["kvs"]] == [value]
    everything = {"key": "AA==", "range_end": "AA==", "sort_order": 0, "sort_target": 0}
    assert int((await call_ok(api, "kv/range", everything))["count"]) >= 1

    create = {**below("/locks/"), "prev_kv": True}
    async with api.post("watch", {"create_request": create}) as watch:
        assert json.loads(await chunk(watch))["result"]["created"] is True
        for text in ("short", LONG):
            await call_ok(api, "kv/put", {"key": key, "value": b64(text)})
            result = json.loads(await chunk(watch))[
                "result"
            ]  # etcd3gw parses each chunk separately
            assert result["events"][0]["kv"]["value"] == b64(text)
        watch.close()
    giving = [{"key": key, "result": "EQUAL", "target": "VALUE", "value": b64(LONG)}]
    delete = [{"request_delete_range": {"key": key}}]
    assert (await call_ok(api, "kv/txn", {"compare": giving, "success": delete}))["succeeded"]
    await call_ok(api, "kv/lease/revoke", {"ID": lease})
    assert int((await call_ok(api, "kv/lease/timetolive", {"ID": lease}))["TTL"]) == -1


# ---- Storage ------------------------------------------------------------------------------------


@calls("Vitastor's monitor")
async def _vitastor(api: Service) -> None:
    """Vitastor watches over a WebSocket, and reconnects after five seconds without a message."""
    lease = (await call_ok(api, "lease/grant", {"TTL": "30"}))["ID"]
    state = {"key": b64("/vitastor/mon/master"), "value": b64("{}"), "lease": lease}
    absent = {"target": "CREATE", "create_revision": 0, "key": state["key"]}
    taking = {"compare": [absent], "success": [{"requestPut": state}]}
    taken = await call_ok(api, "kv/txn", taking)
    assert taken["succeeded"] is True
    revision = int(taken["header"]["revision"])
    create = {"key": b64("/vitastor/"), "range_end": b64("/vitastor0"), "watch_id": 1}
    create |= {"start_revision": f"{revision + 1}", "progress_notify": True}
    async with api.session.ws_connect(f"{api.url}/v3/watch") as page:
        await page.send_json({"create_request": create})
        first = (await page.receive_json())["result"]
        assert first["created"] is True and "canceled" not in first
        await call_ok(api, "kv/deleterange", {"key": state["key"]})
        (event,) = (await page.receive_json())["result"]["events"]
        assert (event["type"], event["kv"]["key"]) == ("DELETE", state["key"])
        await page.send_json({"progress_request": {}})
        alive = (await page.receive_json())["result"]
        assert int(alive["header"]["revision"]) > revision and "events" not in alive


@asynccontextmanager
async def target() -> AsyncIterator[Service]:
    """Yields a fresh member, or the external server if one is configured."""
    if not EXTERNAL:
        async with service() as made:
            await made.member.write_async(CommandKind.CLUSTER_VERSION, b"3.6.0")
            yield made
        return
    made = Service(None, None, None, f"http://{EXTERNAL}")  # type: ignore[arg-type]
    async with aiohttp.ClientSession() as made.session:
        yield made


@pytest.mark.parametrize("name", CLIENTS)
def test_client_gets_expected_responses(name: str) -> None:
    async def run() -> None:
        async with target() as api, asyncio.timeout(within_s(10)):
            await CLIENTS[name](api)

    (asyncio.run if EXTERNAL else run_simulated)(run())
