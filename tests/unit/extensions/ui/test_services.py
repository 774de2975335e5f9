"""The registry endpoints of the HTTP API: lists, lookups, history and instance changes."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

from kvstore.model.instances import Instance
from kvstore.registry.ownership import Owner
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, HttpResponse
from tests.support.ui.site import site

PAYMENT = "/api/v1/services/payment"


async def fetch_json(
    opened: Frontends, method: str, path: str, status: int = 200, **options: Any
) -> Any:
    """Makes a request that must return `status`, and returns the parsed JSON."""
    response = await opened.request(method, path, **options)
    assert response.status == status, response.text
    return json.loads(response.body)


async def fetch_error(
    opened: Frontends, method: str, path: str, **options: Any
) -> tuple[int, str, str]:
    """Returns the status, code and message of an error response, which must include a remedy."""
    response: HttpResponse = await opened.request(method, path, **options)
    body = json.loads(response.body)
    assert body.keys() == {"error", "message", "do"}
    assert body["do"].endswith((".", ")", "}"))
    return response.status, body["error"], body["message"]


async def register(opened: Frontends, id_: str, status: int = 201, /, **fields: Any) -> Any:
    body = {"id": id_, "address": "10.0.0.1:8080", **fields}
    return await fetch_json(opened, "POST", f"{PAYMENT}/instances", status, json=body)


@on_loop
async def test_instance_lifecycle(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        body = await register(opened, "p1", version="1.2", tags=["blue"], zone="a")
        assert (body["created"], body["instance"]["ports"]) == (True, {"main": 8080})
        assert not (await register(opened, "p1", 200, version="1.2", tags=["blue"], zone="a"))[
            "created"
        ]
        await register(opened, "p2", zone="b", ttl_s=60)

        found = await fetch_json(opened, "GET", "/api/v1/find/payment?zone=b")
        assert [each["id"] for each in found["instances"]] == ["p2", "p1"]
        found = await fetch_json(opened, "GET", "/api/v1/find/payment?tags=blue&version=1.2")
        assert [each["id"] for each in found["instances"]] == ["p1"]
        response = await opened.get("/api/v1/find/payment?as=text")
        assert response.text == "10.0.0.1:8080\n" * 2
        assert await fetch_json(opened, "PUT", f"{PAYMENT}/instances/p2/heartbeat") == {"ttl_s": 60}

        # Take the instance out of service and restore it.
        status = f"{PAYMENT}/instances/p1/status"
        body = await fetch_json(
            opened, "POST", status, json={"status": "draining", "reason": "new kernel"}
        )
        assert (body["instance"]["status"], body["instance"]["routable"]) == ("DRAINING", False)
        (line,) = (await fetch_json(opened, "GET", "/api/v1/services"))["services"]
        assert (line["counts"], line["zones"], line["versions"]) == (
            {"DRAINING": 1, "UP": 1},
            {"a": 1, "b": 1},
            {"1.2": 1},
        )
        first, _ = (await fetch_json(opened, "GET", PAYMENT))["instances"]
        assert first["why"]["verdict"].endswith(
            "it is DRAINING (override: an operator set DRAINING)"
        )
        await fetch_json(opened, "POST", status, json={"status": "UP"})
        body = await fetch_json(
            opened, "POST", status, json={"reported": "DOWN", "reason": "no disk"}
        )
        assert body["instance"]["status"] == "DOWN"
        one = await fetch_json(opened, "GET", f"{PAYMENT}/instances/p1")
        assert [each["event"] for each in one["recent"]][:2] == ["updated", "updated"]

        body = await fetch_json(opened, "DELETE", f"{PAYMENT}/instances/p1?reason=bye")
        assert (body["existed"], body["instance"]["id"]) == (True, "p1")
        assert not (await fetch_json(opened, "DELETE", f"{PAYMENT}/instances/p1"))["existed"]

        events = (await fetch_json(opened, "GET", f"{PAYMENT}/history?since=5m"))["events"]
        assert [each["event"] for each in events if each["instance"]["id"] == "p1"] == [
            "registered",
            "drained",
            "updated",
            "updated",
            "deregistered",
        ]
        assert events[-1]["reason"] == {"code": "deregistered", "text": "bye"}
        at = next(each["time"] for each in events if each["event"] == "drained")
        then = await fetch_json(opened, "GET", f"{PAYMENT}/history?at={at}")
        assert [each["id"] for each in then["instances"]] == ["p1", "p2"]
        until = (await fetch_json(opened, "GET", f"{PAYMENT}/history?until={at}&limit=1"))["events"]
        assert [each["event"] for each in until] == ["drained"]


@on_loop
async def test_invalid_requests_are_rejected_with_the_cause(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        instances = f"{PAYMENT}/instances"
        for method, path, options, expected in (
            ("GET", "/api/v1/service", {}, (404, "not_found", "unknown path")),
            ("GET", "/api/v1/services?namspace=a", {}, (400, "invalid", "parameter 'namspace'")),
            ("GET", "/api/v1/services?limit=many", {}, (400, "invalid", "non-negative integer")),
            ("GET", "/api/v1/find/a?tags=b&tags=c", {}, (400, "invalid", "tags is repeated")),
            ("GET", "/api/v1/services?filter=%FF", {}, (400, "invalid", "not valid UTF-8")),
            ("GET", "/api/v1/services/%FF", {}, (400, "invalid", "not valid UTF-8")),
            ("GET", "/api/v1/services/Payment", {}, (400, "invalid", "lower-case")),
            ("GET", PAYMENT, {}, (404, "not_found", "no instance")),
            ("GET", f"{PAYMENT}?namespace=x", {}, (404, "not_found", "no namespace 'x'")),
            ("GET", f"{PAYMENT}/history?at=noon", {}, (400, "invalid", "not a time")),
            ("PATCH", PAYMENT, {}, (405, "method_not_allowed", "PATCH")),
            ("POST", instances, {"data": b"{}"}, (415, "not_json", "expected a JSON body")),
            ("POST", instances, {"json": []}, (400, "invalid", "must be a JSON object")),
            ("POST", instances, {"json": {}}, (400, "invalid", "no address")),
            ("POST", instances, {"json": {"id": [None]}}, (400, "invalid", "id must be a string")),
            ("POST", instances, {"json": {"address": "h"}}, (400, "invalid", "no port")),
            ("POST", instances, {"json": {"adress": "h:1"}}, (400, "invalid", "no address")),
            (
                "POST",
                instances,
                {"json": {"address": "h:1", "zon": "a"}},
                (400, "invalid", "unknown field 'zon'"),
            ),
            ("PUT", f"{instances}/p1/heartbeat", {}, (404, "not_found", "p1 is not registered")),
            (
                "POST",
                f"{instances}/p1/status",
                {"json": {"status": "GONE"}},
                (400, "invalid", "one of UP, DRAINING"),
            ),
        ):
            status, word, message = await fetch_error(opened, method, path, **options)
            assert (status, word) == expected[:2], (path, message)
            assert expected[2] in message, message


@on_loop
async def test_lists_are_filtered_and_paginated(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        for name, status in (("a", "UP"), ("b", "DOWN"), ("c", "UP"), ("d", "DEGRADED")):
            body = {"address": "h:1", "reported": status, "tags": [f"of-{name}"]}
            await fetch_json(opened, "POST", f"/api/v1/services/{name}/instances", 201, json=body)
        names, after = [], ""
        while True:
            body = await fetch_json(opened, "GET", f"/api/v1/services?limit=1&after={after}")
            names += [each["service"] for each in body["services"]]
            assert body["total"] == 4
            if not (after := body["next"]):
                break
        assert names == ["b", "d", "a", "c"]
        body = await fetch_json(opened, "GET", "/api/v1/services?filter=WELL+of-c")
        assert [each["service"] for each in body["services"]] == ["c"]
        many = "+".join(map(str, range(33)))
        _, _, why = await fetch_error(opened, "GET", f"/api/v1/services?filter={many}")
        assert why == "filter has 33 words; the maximum is 32"
        overview = await fetch_json(opened, "GET", "/api/v1/overview")
        assert overview["services"] == {"total": 4, "unhealthy": 2, "failing": 1, "instances": 4}
        assert overview["may_write"]
        await fetch_json(
            opened,
            "DELETE",
            "/api/v1/services/a/instances/"
            + (await fetch_json(opened, "GET", "/api/v1/find/a"))["instances"][0]["id"],
        )
        assert (await fetch_json(opened, "GET", "/api/v1/services"))["total"] == 3


async def read(opened: Frontends, id_: str) -> Any:
    return (await fetch_json(opened, "GET", f"{PAYMENT}/instances/{id_}"))["instance"]


@on_loop
async def test_instance_that_is_sent_back_keeps_its_lifetime(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        await register(opened, "p1", lasting=True)
        edited = {**await read(opened, "p1"), "tags": ["edited"]}
        without_ttl = {key: value for key, value in edited.items() if key != "ttl_s"}
        for body in (edited, without_ttl, {**edited, "lasting": False}, {**edited, "revision": 0}):
            assert "invalid ttl_s 0" in (await register(opened, "p1", 400, **body))["message"]
        await register(opened, "p1", 200, **edited, lasting=True)
        await asyncio.sleep(20)
        assert (await read(opened, "p1"))["tags"] == ["edited"]

        await fetch_json(opened, "DELETE", f"{PAYMENT}/instances/p1")
        await register(opened, "p1", 400, **{**edited, "revision": 0})
        await register(opened, "p1", 201, **{**edited, "revision": 0}, lasting=True)


@on_loop
async def test_zero_values_do_not_mark_an_instance_as_sent_back(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        for id_, time in (("p1", ""), ("p2", "0001-01-01T00:00:00Z")):
            zeros: dict[str, Any] = {"ttl_s": 0, "revision": 0, "registered_at": time}
            await register(opened, id_, 400, **zeros, override="DRAINING")
            assert (await register(opened, id_, **zeros))["instance"]["ttl_s"] == 10
            await register(opened, id_, 200, **zeros, lasting=False)


@on_loop
async def test_no_copy_revives_an_instance(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        own = (await register(opened, "p1", ttl_s=2, grace_s=10))["instance"]
        await asyncio.sleep(5)
        error = await register(opened, "p1", 409, **await read(opened, "p1"))
        assert "missed its heartbeats" in error["message"]
        await register(opened, "p1", 409, **own)
        await asyncio.sleep(0.5)
        assert (await read(opened, "p1"))["status"] == "DOWN"
        unconditional = {**own, "revision": 0}
        assert (await register(opened, "p1", 200, **unconditional))["instance"]["status"] == "UP"

        await asyncio.sleep(20)
        await fetch_json(opened, "PUT", f"{PAYMENT}/instances/p1/heartbeat", 404)
        await register(opened, "p1", 409, **own)
        await register(opened, "p1", 201, **unconditional)


@on_loop
async def test_instance_that_is_sent_back_keeps_the_data_of_other_apis(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        registry = opened.world.registries["a"].service
        instance = Instance("default", "payment", "p1", "10.0.0.1", {"http": 80})
        await registry.register(instance, owner=Owner("token", "10.0.0.1", 80))
        await register(opened, "p1", 200, **{**await read(opened, "p1"), "tags": ["native"]})

        await registry.register(instance._replace(extra={"eureka": {"hostName": "example.org"}}))
        before = await read(opened, "p1")
        for edit in ({"tags": ["edited"]}, {"address": "10.0.0.2"}):
            error = await register(opened, "p1", 409, **{**before, **edit})
            assert "another API" in error["message"]
        assert await read(opened, "p1") == before
        await register(opened, "p1", 200, **{**before, "revision": 0})


@on_loop
async def test_instance_that_is_sent_back_loses_no_status(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        old = (await register(opened, "p1"))["instance"]
        for edit in ({"status": "OUT_OF_SERVICE"}, {"override": "DRAINING"}):
            await register(opened, "p1", 400, **{**old, **edit})
        await register(opened, "p1", 200, **{**old, "reported": "DOWN"})
        await register(opened, "p1", 409, **old)

        path = f"{PAYMENT}/instances/p1/status"
        await fetch_json(opened, "POST", path, json={"status": "DRAINING"})
        drained = await read(opened, "p1")
        del drained["reported"]
        assert "reports DOWN" in (await register(opened, "p1", 409, **drained))["message"]
        await register(opened, "p1", 400, **{**drained, "override": None}, reported="DOWN")
        instance = (await register(opened, "p1", 200, **drained, reported="UP"))["instance"]
        assert (instance["status"], instance["reported"]) == ("DRAINING", "UP")


@on_loop
async def test_outdated_copy_undoes_no_change(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        old = {**(await register(opened, "p1", lasting=True))["instance"], "lasting": True}
        await register(opened, "p1", 200, address="10.0.0.2:8080", lasting=True)
        current = await read(opened, "p1")
        error = await register(opened, "p1", 409, **{**old, "tags": ["edited"]})
        assert f"the instance has {current['revision']}" in error["message"]
        assert await read(opened, "p1") == current

        await fetch_json(opened, "DELETE", f"{PAYMENT}/instances/p1")
        assert "not registered" in (await register(opened, "p1", 409, **old))["message"]
        await register(opened, "p1", 400, **{**old, "id": ""})
        await register(opened, "p1", 400, **{**old, "revision": str(old["revision"])})
        assert (await fetch_json(opened, "GET", "/api/v1/services"))["total"] == 0


@on_loop
async def test_one_of_several_concurrent_copies_is_stored(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        copy = (await register(opened, "p1"))["instance"]
        responses = await asyncio.gather(
            *(
                opened.request("POST", f"{PAYMENT}/instances", json={**copy, "weight": weight})
                for weight in range(2, 7)
            )
        )
        statuses = [each.status for each in responses]
        assert sorted(statuses) == [200, 409, 409, 409, 409]
        assert (await read(opened, "p1"))["weight"] == statuses.index(200) + 2


@on_loop
async def test_settings_in_a_registration_are_applied_or_rejected(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        rejected: tuple[dict[str, Any], ...] = (
            {"check": {"tcp": "h:1"}},
            {"override": "DRAINING"},
            {"lease": "7"},
            {"status": "OUT_OF_SERVICE"},
            {"status": "UP", "reported": "DOWN"},
        )
        for fields in rejected:
            assert next(iter(fields)) in (await register(opened, "p1", 400, **fields))["message"]
        assert (await register(opened, "p0", ttl_s=0, status="up"))["instance"]["ttl_s"] == 10
        body = await register(opened, "p1", status="STARTING", reported="STARTING")
        assert body["instance"]["status"] == "STARTING"
