"""The HTTP APIs reject a wildcard address before they write anything."""

from __future__ import annotations

from pathlib import Path

from tests.support.event_loops import on_loop
from tests.unit.extensions.eureka.eureka import record
from tests.unit.frontends.test_every_protocol import serving


@on_loop
async def test_no_http_api_stores_a_wildcard_address(tmp_path: Path) -> None:
    async with serving(tmp_path) as frontends:
        revision = frontends.registry.member.revision
        consul = frontends.consul.opened
        for address in ("0.0.0.0", "0:0:0:0:0:0:0:0"):
            service = {"Service": "db", "Address": address, "Port": 1}
            node = {"Node": "n", "Address": address}
            for path, body in (
                ("agent/service/register", {"Name": "db", "Address": address}),
                ("catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": service}),
                ("catalog/register", node),
                ("txn", [{"Node": {"Verb": "set", "Node": node}}]),
            ):
                assert (await consul.put(f"/v1/{path}", json=body)).status in (400, 409), body
            for field in ("ipAddr", "hostName"):
                response = await frontends.eureka.post(record("DB", "db-0") | {field: address})
                assert (response.status, "wildcard" in response.text) == (400, True)
            url = f"{frontends.web_url}/api/v1/services/db/instances"
            async with consul.session.post(url, json={"address": address, "port": 1}) as reply:
                assert "wildcard" in await reply.text()
        assert frontends.registry.member.revision == revision
