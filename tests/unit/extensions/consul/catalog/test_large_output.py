"""A catalog registration stores every check's status, even if their output does not fit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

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
