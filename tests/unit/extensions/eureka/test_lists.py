"""Tests fetching full lists, deltas and single instances in each format."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from xml.etree import ElementTree

from kvstore.model.instances import Instance
from kvstore.store.statemachine.command import ANY_REVISION, BatchAction, BatchItem
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.eureka.eureka import JSON, ClientCache, eureka, record


@on_loop
async def test_an_empty_server(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        response = await client.request("GET", "apps")
        assert (response.status, response.headers["Content-Type"]) == (200, "application/xml")
        assert (
            "<versions__delta>1</versions__delta><apps__hashcode></apps__hashcode>" in response.text
        )
        empty = {"versions__delta": "1", "apps__hashcode": "", "application": []}
        for path in ("apps", "apps/", "v2/apps", "v2/apps/"):
            assert await client.json(path) == {"applications": empty}
        for path in ("vips/none", "svips/none"):
            no_instances = {**empty, "versions__delta": "-1"}
            assert await client.json(path) == {"applications": no_instances}
        for path in (
            "apps/NONE",
            "apps/NONE/x",
            "instances/none",
            "v3/apps",
            "",
            "v2",
            "apps/a/b/c",
        ):
            response = await client.request("GET", path)
            assert response.status == 404, path
            assert json.loads(response.body)["path"] == f"/eureka/{path}"
        assert (await client.frontends.get("/apps")).status == 404


@on_loop
async def test_formats_and_methods(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        await client.post(record(metadata={"a b": "<1>", "é_$": "\r&", "1:": "x"}, status="DOWN"))
        await client.post(record(host="h2"))

        # JSON is chosen if the Accept header mentions it at all.
        for accept, kind in (
            (None, "xml"),
            ("*/*", "xml"),
            ("application/json, application/*+json", "json"),
            ("application/xml, application/json;q=0.5", "json"),
            ("text/html, application/vnd.eureka+JSON", "json"),
            ("application/xml;q=0.5, application/json", "json"),
            ("text/html, application/xhtml+xml, application/xml;q=0.9, */*;q=0.8", "xml"),
        ):
            headers = {"Accept": accept} if accept else {}
            for path in ("apps", "apps/delta", "apps/PAY", "apps/PAY/h1", "vips/pay"):
                response = await client.request("GET", path, headers=headers)
                assert response.headers["Content-Type"] == f"application/{kind}"
                assert response.body.startswith(b"<" if kind == "xml" else b"{")
        response = await client.request("GET", "apps", headers={"Accept": "text/html"})
        assert response.status == 406

        for path in ("apps", "apps/delta", "apps/PAY", "apps/PAY/h1", "instances/h1", "vips/pay"):
            for headers in ({}, JSON):
                plain = await client.request("GET", path, headers=headers)
                zipped = {**headers, "Accept-Encoding": "gzip, deflate"}
                response = await client.request("GET", path, headers=zipped)
                assert response.headers["Content-Encoding"] == "gzip"
                assert gzip.decompress(response.body) == plain.body
                response = await client.request("HEAD", path, headers=headers)
                assert response.headers["Content-Length"] == str(len(plain.body))
                assert not response.body

        # Both formats have the same content.
        text = (await client.request("GET", "apps/PAY/h1")).text
        assert "<a_.0020b>&lt;1&gt;</a_.0020b>" in text
        found = {each.tag: each for each in ElementTree.fromstring(text)}
        data = await client.instance("PAY/h1")
        assert [each.text for each in found["metadata"]] == list(data["metadata"].values())
        assert found["overriddenstatus"].text == data["overriddenStatus"] == "UNKNOWN"
        assert found["port"].get("enabled") == data["port"]["@enabled"]
        assert found["dataCenterInfo"].get("class") == data["dataCenterInfo"]["@class"]
        assert int(found["leaseInfo"].findtext("durationInSecs", "")) == 90
        assert data["metadata"] == {"a b": "<1>", "é_$": "\r&", "1:": "x"}
        for name in ("hostName", "app", "ipAddr", "status", "vipAddress", "lastDirtyTimestamp"):
            assert found[name].text == data[name]

        # Clients that expect a map of strings can parse an empty one.
        assert (await client.instance("PAY/h2"))["metadata"] == {}

        response = await client.request("DELETE", "apps/PAY")
        assert (response.status, response.headers["Allow"]) == (405, "GET,POST,OPTIONS")
        assert (await client.request("OPTIONS", "apps")).headers["Allow"] == "GET,OPTIONS"


@on_loop
async def test_deltas_add_up_to_full_list(tmp_path: Path) -> None:
    async with eureka(tmp_path, "a", "b") as client:
        before = ClientCache(client)
        await before.fetch()
        for number, status in enumerate(["UP"] * 4 + ["DOWN", "UNKNOWN"]):
            await client.post(record(f"APP{number % 2}", f"h{number}", status=status))
        whole, delta = await client.json("apps"), await client.json("apps/delta")
        assert whole["applications"]["apps__hashcode"] == "DOWN_1_UNKNOWN_1_UP_4_"
        assert delta["applications"]["apps__hashcode"] == "DOWN_1_UNKNOWN_1_UP_4_"

        early = ClientCache(client)
        await early.fetch()
        await client.delete("apps/APP0/h0")
        delta = (await client.json("apps/delta"))["applications"]
        listed = {
            each["instanceId"]: (each["actionType"], each["status"])
            for application in delta["application"]
            for each in application["instance"]
        }
        assert listed["h0"] == ("DELETED", "UP")
        assert delta["apps__hashcode"] == "DOWN_1_UNKNOWN_1_UP_3_"

        # Two application names map to one service, and an instance moves between them.
        await client.post(record("MY_APP", "h7"))
        await client.post(record("MY-APP", "h8"))
        await early.catch_up()
        await client.post(record("MY-APP", "h7"))
        await client.put("apps/APP1/h1/status?value=OUT_OF_SERVICE")
        for copy in (before, early):
            await copy.catch_up()
            assert copy.full_fetches == 1, "no client should need a full refetch"
        here, there = (client.frontends.world.registries[name].catalog for name in "ab")
        await until_async(lambda: there.revision >= here.revision)
        at_another = ClientCache(client, member="b")
        await at_another.fetch()
        assert before.instances.keys() == early.instances.keys() == at_another.instances.keys()
        assert {app for app, _ in before.instances} == {"APP0", "APP1", "MY-APP"}
        assert before.statuses == "DOWN_1_OUT_OF_SERVICE_1_UNKNOWN_1_UP_4_"
        found = (await client.json("apps/my_app"))["application"]
        assert {each["instanceId"] for each in found["instance"]} == {"h7", "h8"}

        # Removing the last instance removes its application.
        assert await client.delete("apps/MY-APP/h7") == await client.delete("apps/MY-APP/h8") == 200
        assert (await client.request("GET", "apps/MY-APP")).status == 404
        await before.catch_up()
        assert {app for app, _ in before.instances} == {"APP0", "APP1"}


@on_loop
async def test_virtual_addresses(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        await client.post(record(vipAddress="money, Pay.Main", secureVipAddress="safe"))
        await client.post(record("SHOP", "h2", status="DOWN"))
        for path, apps, statuses in (
            ("vips/pay.main", ["PAY"], "UP_1_"),
            ("vips/MONEY", ["PAY"], "UP_1_"),
            ("vips/shop", ["SHOP"], "DOWN_1_"),
            ("vips/safe", [], ""),
            ("svips/safe", ["PAY"], "UP_1_"),
        ):
            found = (await client.json(path))["applications"]
            assert [each["name"] for each in found["application"]] == apps
            assert found["apps__hashcode"] == statuses


@on_loop
async def test_status_page(tmp_path: Path) -> None:
    async with eureka(tmp_path) as client:
        assert "No applications are registered" in (await client.frontends.get("/")).text
        amazon = {"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon"}
        await client.post(record(dataCenterInfo=amazon, statusPageUrl="http://h1/?a&b"))
        await client.post(
            record("<B>", "h2", instanceId="<script>", statusPageUrl="javascript:1", status="DOWN")
        )
        registry = client.frontends.world.registries["a"].service
        for number in range(25):
            place = f"10.0.1.{number}"
            await registry.register(Instance("default", "many", place, place, {"http": 80}))
        response = await client.frontends.get("/", headers={"Accept": "text/html"})
        page = response.text
        assert (response.status, page[-8:]) == (200, "</table>")
        assert response.headers["Content-Type"] == "text/html; charset=utf-8"
        assert '<a href="http://h1/?a&amp;b" rel=noreferrer>h1</a>' in page
        assert "&lt;script&gt;" in page
        assert "<script" not in page
        assert "javascript" not in page
        assert "UP (25)" in page
        assert "and 5 more" in page
        # Any client with permission can write a self-preservation record.
        held = rb'{"state":"holding","silent":"\ud83d","of":26}'
        item = BatchItem(b"/kvstore/guards/default/many", ANY_REVISION, BatchAction.PUT_KEEP, held)
        await client.frontends.world.registries["a"].member.kv.write_batch_async([item])
        await until_async(lambda: registry.catalog.self_preservation, "the record is applied")
        assert "? of 26 instances" in (await client.frontends.get("/")).text
