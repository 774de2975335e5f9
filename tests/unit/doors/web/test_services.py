"""The registry endpoints of the HTTP API: lists, lookups, history and instance changes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.doors import Answered, Doors
from tests.support.site import site
from tests.unit.store.node.on_loop import on_loop

PAYMENT = "/api/v1/services/payment"


async def ask(opened: Doors, method: str, path: str, status: int = 200, **options: Any) -> Any:
    """Makes a request that must return `status`, and returns the parsed JSON."""
    answer = await opened.ask(method, path, **options)
    assert answer.status == status, answer.text
    return json.loads(answer.body)


async def refused(opened: Doors, method: str, path: str, **options: Any) -> tuple[int, str, str]:
    """Returns the status, code and message of an error response, which must include a remedy."""
    answer: Answered = await opened.ask(method, path, **options)
    told = json.loads(answer.body)
    assert told.keys() == {"error", "message", "do"}
    assert told["do"].endswith((".", ")", "}"))
    return answer.status, told["error"], told["message"]


async def register(opened: Doors, id_: str, status: int = 201, **fields: Any) -> Any:
    told = {"id": id_, "address": "10.0.0.1:8080", **fields}
    return await ask(opened, "POST", f"{PAYMENT}/instances", status, json=told)


@on_loop
async def test_instance_lifecycle(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        told = await register(opened, "p1", version="1.2", tags=["blue"], zone="a")
        assert (told["created"], told["instance"]["ports"]) == (True, {"main": 8080})
        assert not (await register(opened, "p1", 200, version="1.2", tags=["blue"], zone="a"))[
            "created"
        ]
        await register(opened, "p2", zone="b", ttl_s=60)

        found = await ask(opened, "GET", "/api/v1/find/payment?zone=b")
        assert [each["id"] for each in found["instances"]] == ["p2", "p1"]
        found = await ask(opened, "GET", "/api/v1/find/payment?tags=blue&version=1.2")
        assert [each["id"] for each in found["instances"]] == ["p1"]
        answer = await opened.get("/api/v1/find/payment?as=text")
        assert answer.text == "10.0.0.1:8080\n" * 2
        assert await ask(opened, "PUT", f"{PAYMENT}/instances/p2/heartbeat") == {"ttl_s": 60}

        # Take the instance out of service and restore it.
        status = f"{PAYMENT}/instances/p1/status"
        told = await ask(
            opened, "POST", status, json={"status": "draining", "reason": "new kernel"}
        )
        assert (told["instance"]["status"], told["instance"]["routable"]) == ("DRAINING", False)
        (line,) = (await ask(opened, "GET", "/api/v1/services"))["services"]
        assert (line["counts"], line["zones"], line["versions"]) == (
            {"DRAINING": 1, "UP": 1},
            {"a": 1, "b": 1},
            {"1.2": 1},
        )
        first, _ = (await ask(opened, "GET", PAYMENT))["instances"]
        assert first["why"]["verdict"].endswith(
            "it is DRAINING (override: an operator set DRAINING)"
        )
        await ask(opened, "POST", status, json={"status": "UP"})
        told = await ask(opened, "POST", status, json={"reported": "DOWN", "reason": "no disk"})
        assert told["instance"]["status"] == "DOWN"
        one = await ask(opened, "GET", f"{PAYMENT}/instances/p1")
        assert [each["event"] for each in one["recent"]][:2] == ["updated", "updated"]

        told = await ask(opened, "DELETE", f"{PAYMENT}/instances/p1?reason=bye")
        assert (told["existed"], told["instance"]["id"]) == (True, "p1")
        assert not (await ask(opened, "DELETE", f"{PAYMENT}/instances/p1"))["existed"]

        events = (await ask(opened, "GET", f"{PAYMENT}/history?since=5m"))["events"]
        assert [each["event"] for each in events if each["instance"]["id"] == "p1"] == [
            "registered",
            "drained",
            "updated",
            "updated",
            "deregistered",
        ]
        assert events[-1]["reason"] == {"code": "deregistered", "text": "bye"}
        at = next(each["time"] for each in events if each["event"] == "drained")
        then = await ask(opened, "GET", f"{PAYMENT}/history?at={at}")
        assert [each["id"] for each in then["instances"]] == ["p1", "p2"]
        until = (await ask(opened, "GET", f"{PAYMENT}/history?until={at}&limit=1"))["events"]
        assert [each["event"] for each in until] == ["drained"]


@on_loop
async def test_invalid_requests_are_rejected_with_the_cause(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        instances = f"{PAYMENT}/instances"
        for method, path, options, expected in (
            ("GET", "/api/v1/service", {}, (404, "not_found", "unknown path")),
            ("GET", "/api/v1/services?namspace=a", {}, (400, "invalid", "parameter 'namspace'")),
            ("GET", "/api/v1/services?limit=many", {}, (400, "invalid", "non-negative integer")),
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
            status, word, message = await refused(opened, method, path, **options)
            assert (status, word) == expected[:2], (path, message)
            assert expected[2] in message, message


@on_loop
async def test_lists_are_filtered_and_paginated(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        for name, status in (("a", "UP"), ("b", "DOWN"), ("c", "UP"), ("d", "DEGRADED")):
            told = {"address": "h:1", "reported": status, "tags": [f"of-{name}"]}
            await ask(opened, "POST", f"/api/v1/services/{name}/instances", 201, json=told)
        names, after = [], ""
        while True:
            told = await ask(opened, "GET", f"/api/v1/services?limit=1&after={after}")
            names += [each["service"] for each in told["services"]]
            assert told["total"] == 4
            if not (after := told["next"]):
                break
        assert names == ["b", "d", "a", "c"]
        told = await ask(opened, "GET", "/api/v1/services?filter=WELL+of-c")
        assert [each["service"] for each in told["services"]] == ["c"]
        many = "+".join(map(str, range(33)))
        _, _, why = await refused(opened, "GET", f"/api/v1/services?filter={many}")
        assert why == "filter has 33 words; the maximum is 32"
        overview = await ask(opened, "GET", "/api/v1/overview")
        assert overview["services"] == {"total": 4, "unhealthy": 2, "failing": 1, "instances": 4}
        assert overview["may_write"]
        await ask(
            opened,
            "DELETE",
            "/api/v1/services/a/instances/"
            + (await ask(opened, "GET", "/api/v1/find/a"))["instances"][0]["id"],
        )
        assert (await ask(opened, "GET", "/api/v1/services"))["total"] == 3
