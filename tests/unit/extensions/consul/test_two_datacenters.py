"""Tests HTTP and DNS federation between two kvstore clusters."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import dns.rcode
import pytest

from kvstore.extensions.consul.app import make_app
from kvstore.extensions.consul.federation.datacenters import Datacenters, DatacentersSettings
from tests.support.event_loops import on_loop
from tests.support.in_process.frontends import Frontends, http_frontends
from tests.support.supervisors import new_supervisor
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.dns.test_prepared_queries import serving_dns
from tests.unit.frontends.dns.test_server import DnsClient

pytestmark = pytest.mark.integration


WEB = "/v1/health/service/web"
PLAIN = {"Accept-Encoding": "identity"}


async def register(client: Frontends, address: str, **more: Any) -> None:
    data = {"Name": "web", "ID": address, "Address": address, "Port": 80, **more}
    response = await client.put("/v1/agent/service/register", json=data)
    assert response.status == 200, response.text


@on_loop
async def test_two_clusters(tmp_path: Path) -> None:
    async with http_frontends(tmp_path / "dc2", make_app, datacenter="dc2") as far:
        urls = {"dc2": tuple(far.urls.values())}
        datacenters = Datacenters(DatacentersSettings("dc1", urls, ("dc2",)), new_supervisor())
        async with http_frontends(tmp_path / "dc1", make_app, shared=[datacenters]) as near:
            await register(far, "10.2.0.1", Tags=["blue"])
            try:
                async with serving_dns(near.apis["a"].context) as client:
                    await by_http(near, far)
                    await by_dns(near, far, client)
            finally:
                await datacenters.close()


async def by_http(near: Frontends, far: Frontends) -> None:
    assert (await near.get(WEB)).body == b"[]"
    response = await near.get(f"{WEB}?dc=dc2", headers=PLAIN)
    (found,) = json.loads(response.body)
    assert (found["Node"]["Datacenter"], found["Service"]["Address"]) == ("dc2", "10.2.0.1")
    index = response.headers["X-Consul-Index"]
    path = f"{WEB}?dc=dc2&index={index}&wait=20s"
    waiting = asyncio.create_task(near.get(path, headers=PLAIN))
    await asyncio.sleep(0.05)
    assert not waiting.done()
    await register(far, "10.2.0.2")
    assert len(json.loads((await waiting).body)) == 2
    # Some clients name the datacenter only in the body.
    node = {"Node": "db", "Address": "10.2.0.9", "Service": {"Service": "db"}, "datacenter": "dc2"}
    assert (await near.put("/v1/catalog/register", json=node)).body == b"true"
    assert json.loads((await far.get("/v1/catalog/service/db")).body)
    assert (await near.get("/v1/catalog/service/db")).body == b"[]"
    node["datacenter"] = "dc9"
    response = await near.put("/v1/catalog/register", json=node)
    assert (response.status, response.text) == (500, "No path to datacenter")
    assert (await near.get(f"{WEB}?dc=dc9")).text == "No path to datacenter"


async def by_dns(near: Frontends, far: Frontends, client: DnsClient) -> None:
    both = {"10.2.0.1", "10.2.0.2"}
    assert await client.addresses("web.service.dc2.consul") == both
    assert await client.addresses("blue.web.service.dc2.consul") == {"10.2.0.1"}
    assert await client.addresses("web.service.consul") == both, (
        "no local instance, so it fails over"
    )
    await register(near, "10.1.0.1")
    assert await client.addresses("web.service.consul") == {"10.1.0.1"}
    response = await far.put("/v1/agent/service/deregister/10.2.0.2")
    assert response.status == 200

    async def is_known() -> bool:
        return await client.addresses("web.service.dc2.consul") == {"10.2.0.1"}

    await until_async(is_known)
    assert (await client.udp("none.service.dc2.consul")).rcode() == dns.rcode.NXDOMAIN
    query = {"Name": "Readers", "Service": {"Service": "web", "Tags": ["blue"]}}
    assert (await far.request("POST", "/v1/query", json=query)).status == 200
    for name in ("readers.query.dc2.consul", "_readers._tcp.query.dc2.dc.consul"):
        assert await client.addresses(name) == {"10.2.0.1"}
    for name in ("readers.query.consul", "writers.query.dc2.consul"):
        assert (await client.udp(name)).rcode() == dns.rcode.NXDOMAIN
