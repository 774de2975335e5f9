"""Check output that does not fit blocks neither a registration nor its statuses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvstore.model.instances import encode
from kvstore.model.limits import VALUE_BYTES_MAX
from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import serving

NODE = {"Node": "node", "Address": "10.0.0.1"}
SERVICE = {"Service": {"ID": "web", "Service": "web"}}
LONG = "\x01" * 4096
"""Takes 24 KiB in JSON, so two of these fit into a record."""


def checks(owner: str, output: str, last_status: str) -> list[dict[str, Any]]:
    results = [*[("passing", output)] * 3, (last_status, "short")]
    return [
        {"Name": f"c{at}", "ServiceID": owner, "Status": status, "Output": text}
        for at, (status, text) in enumerate(results)
    ]


@pytest.mark.parametrize("owner", ["web", ""], ids=["service checks", "node checks"])
@pytest.mark.parametrize("service", [SERVICE, {}], ids=["with service", "checks only"])
@on_loop
async def test_failure_and_recovery(tmp_path: Path, owner: str, service: dict[str, Any]) -> None:
    async with serving(tmp_path) as api:
        await api.put("catalog/register", NODE | SERVICE | {"Checks": checks(owner, "", "passing")})
        for status in ("critical", "critical", "passing"):
            body = NODE | service | {"Checks": checks(owner, LONG, status)}
            await api.put("catalog/register", body)
            rows = await api.get("health/node/node")
            assert [each["Status"] for each in rows] == ["passing"] * 3 + [status]
            assert rows[0]["Output"] == "too large for the catalog"
            assert rows[3]["Output"] == "short"
            assert bool(await api.get("health/service/web?passing")) is (status == "passing")


@on_loop
async def test_new_service_and_output_that_fits(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        for output, stored in ((LONG, "too large for the catalog"), ("o" * 4096, "o" * 4096)):
            body = NODE | SERVICE | {"Checks": checks("web", output, "critical")}
            await api.put("catalog/register", body)
            rows = await api.get("health/checks/web")
            assert [each["Output"] for each in rows] == [stored] * 3 + ["short"]
            assert await api.get("health/service/web?passing") == []


@on_loop
async def test_service_that_is_too_large_without_output_is_rejected(tmp_path: Path) -> None:
    large = {"TaggedAddresses": {"wan": {"Address": "h" * 66_000, "Port": 1}}}
    body = NODE | {"Service": SERVICE["Service"] | large, "Checks": checks("web", LONG, "passing")}
    async with serving(tmp_path) as api:
        response = await api.request("PUT", "catalog/register", body)
        assert (response.status, "too large" in response.text) == (400, True)
        assert await api.get("catalog/service/web") == []


def padded(size: int, port: int = 80) -> dict[str, Any]:
    addresses = {"wan": {"Address": "h" * size, "Port": 1}}
    return {"Service": SERVICE["Service"] | {"Port": port, "TaggedAddresses": addresses}}


def full(last_status: str = "passing") -> list[dict[str, Any]]:
    """Returns results that leave about 2 KB of the record free."""
    return [
        {"Name": f"c{at:02}", "ServiceID": "web", "Status": status, "Output": "o" * 4096}
        for at, status in enumerate([*["passing"] * 14, last_status])
    ]


@pytest.mark.parametrize("results", [[], full(), full("critical")], ids=["none", "same", "failure"])
@on_loop
async def test_service_grows_over_stored_output(tmp_path: Path, results: list[Any]) -> None:
    async with serving(tmp_path) as api:
        await api.put("catalog/register", NODE | padded(1) | {"Checks": full()})
        await api.put("catalog/register", NODE | padded(1, 81))
        assert {each["Output"] for each in await api.get("health/checks/web")} == {"o" * 4096}

        await api.put("catalog/register", NODE | padded(8000, 82) | {"Checks": results})
        (entry,) = await api.get("health/service/web")
        assert entry["Service"]["Port"] == 82
        assert [(each["Status"], each["Output"]) for each in entry["Checks"]] == [
            (each["Status"], "too large for the catalog") for each in results or full()
        ]


@on_loop
async def test_failing_check_is_added_over_stored_output(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await api.put("catalog/register", NODE | padded(1) | {"Checks": full()})
        new = {"Name": "new", "ServiceID": "web", "Status": "critical", "Notes": "n" * 4000}
        await api.put("catalog/register", NODE | {"Check": new})
        assert len(await api.get("health/checks/web")) == 16
        assert await api.get("health/service/web?passing") == []


@on_loop
async def test_agent_api_service_grows_over_stored_output(tmp_path: Path) -> None:
    ttls = [{"CheckID": f"c{at}", "TTL": "10m"} for at in range(2)]
    async with serving(tmp_path) as api:
        await api.put("agent/service/register", {"Name": "web", "Port": 80, "Checks": ttls})
        for each in ttls:
            result = {"Status": "passing", "Output": LONG}
            await api.put(f"agent/check/update/{each['CheckID']}", result)
        grown = padded(20_000, 81)["Service"]
        body = {"Name": "web", "Port": 81, "TaggedAddresses": grown["TaggedAddresses"]}
        await api.put("agent/service/register", body | {"Checks": ttls})
        (entry,) = await api.get("health/service/web?passing")
        assert entry["Service"]["Port"] == 81


@on_loop
async def test_failure_is_stored_if_the_placeholder_does_not_fit(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        healthy = {"Checks": checks("web", "", "passing")}
        for size in range(65_000, 60_000, -20):
            response = await api.request("PUT", "catalog/register", NODE | padded(size) | healthy)
            if response.status == 200:
                break
        assert await api.get("health/service/web?passing")
        await api.request(
            "PUT", "catalog/register", NODE | {"Checks": checks("web", LONG, "critical")}
        )
        assert await api.get("health/service/web?passing") == []


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("agent/check/update/last", {"Status": "critical", "Output": LONG}),
        ("agent/check/register", {"Name": "new", "TTL": "10m", "Notes": LONG}),
        ("agent/maintenance?enable=true&reason=" + "%01" * 2720, None),
    ],
    ids=["failure", "new check", "maintenance"],
)
@on_loop
async def test_node_fails_over_stored_output(tmp_path: Path, path: str, body: Any) -> None:
    async with serving(tmp_path) as api:
        await api.put("agent/service/register", {"Name": "web", "Port": 80})
        for name, output in (("c0", LONG), ("c1", LONG), ("last", "")):
            await api.put("agent/check/register", {"Name": name, "TTL": "10m"})
            await api.put(f"agent/check/update/{name}", {"Status": "passing", "Output": output})
        assert await api.get("health/service/web?passing")
        assert (await api.get("agent/checks"))["c0"]["Output"] == LONG

        await api.put(path, body)
        assert await api.get("health/service/web?passing") == []
        assert (await api.get("agent/checks"))["c0"]["Output"] == "too large for the catalog"


FAR = {"Node": "node", "Address": ".".join(["h" * 60] * 4)}
"""The node with an address that takes 235 bytes more."""


async def fill(api: Any, results: list[dict[str, Any]]) -> None:
    """Registers `web` with less than 100 bytes free, and a small service."""
    await api.put("catalog/register", NODE | padded(1) | {"Checks": results})
    await api.put("catalog/register", NODE | {"Service": {"Service": "small"}})
    (web,) = (each for each in instances(api) if each.service == "web")
    free = VALUE_BYTES_MAX - len(encode(web))
    await api.put("catalog/register", NODE | padded(free - 50))


def instances(api: Any) -> list[Any]:
    (registry,) = api.opened.world.registries.values()
    return [each for service in registry.catalog.services.values() for each in service.instances()]


def addresses(api: Any) -> set[str]:
    return {each.address for each in instances(api)}


@on_loop
async def test_node_moves_over_stored_output(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await fill(api, full())
        assert {each["Output"] for each in await api.get("health/checks/web")} == {"o" * 4096}
        await api.put("catalog/register", FAR)
        assert addresses(api) == {FAR["Address"]}


@on_loop
async def test_node_stays_if_a_service_cannot_follow(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        await fill(api, [])
        status, text = await api.rejected("catalog/register", FAR)
        assert (status, "too large" in text) == (400, True)
        assert (await api.get("catalog/node/node"))["Node"]["Address"] == NODE["Address"]
        assert addresses(api) == {NODE["Address"]}
