"""Tests HTTP and DNS federation between two kvstore clusters."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import dns.rcode

from kvstore.doors.consul.app import make_app
from kvstore.doors.datacenters.datacenters import Datacenters
from kvstore.doors.datacenters.settings import DatacentersSettings
from kvstore.doors.dns.server import DnsServer
from kvstore.doors.dns.settings import make_settings
from kvstore.server.dns import bind_dns
from kvstore.server.urls import ListenUrl
from tests.support.doors import Doors, doors
from tests.unit.doors.dns.test_server import Door
from tests.unit.store.node.nodes import until
from tests.unit.store.node.on_loop import on_loop

WEB = "/v1/health/service/web"
PLAIN = {"Accept-Encoding": "identity"}


async def register(door: Doors, address: str, **more: Any) -> None:
    told = {"Name": "web", "ID": address, "Address": address, "Port": 80, **more}
    answer = await door.put("/v1/agent/service/register", json=told)
    assert answer.status == 200, answer.text


@on_loop
async def test_two_clusters(tmp_path: Path) -> None:
    async with doors(tmp_path / "dc2", make_app, datacenter="dc2") as far:
        urls = {"dc2": tuple(far.urls.values())}
        datacenters = Datacenters(DatacentersSettings("dc1", urls, ("dc2",)))
        async with doors(tmp_path / "dc1", make_app, datacenters=datacenters) as near:
            await register(far, "10.2.0.1", Tags=["blue"])
            settings = make_settings("kv.local", ttl_s=5, consul_domain="consul", others=urls)
            (here,) = near.world.registries.values()
            server = DnsServer(settings, here.catalog, datacenters)
            bound = bind_dns([ListenUrl("127.0.0.1:0", "127.0.0.1", 0)])
            await server.start(bound.udp, bound.tcp)
            door = Door(server, bound.udp[0].getsockname()[1])
            try:
                await by_http(near, far)
                await by_dns(near, far, door)
            finally:
                await server.stop()
                await datacenters.close()


async def by_http(near: Doors, far: Doors) -> None:
    assert (await near.get(WEB)).body == b"[]"
    answer = await near.get(f"{WEB}?dc=dc2", headers=PLAIN)
    (found,) = json.loads(answer.body)
    assert (found["Node"]["Datacenter"], found["Service"]["Address"]) == ("dc2", "10.2.0.1")
    index = answer.headers["X-Consul-Index"]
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
    answer = await near.put("/v1/catalog/register", json=node)
    assert (answer.status, answer.text) == (500, "No path to datacenter")
    assert (await near.get(f"{WEB}?dc=dc9")).text == "No path to datacenter"


async def by_dns(near: Doors, far: Doors, door: Door) -> None:
    both = {"10.2.0.1", "10.2.0.2"}
    assert await door.addresses("web.service.dc2.consul") == both
    assert await door.addresses("blue.web.service.dc2.consul") == {"10.2.0.1"}
    assert await door.addresses("web.service.consul") == both, "no local instance, so it fails over"
    await register(near, "10.1.0.1")
    assert await door.addresses("web.service.consul") == {"10.1.0.1"}
    answer = await far.put("/v1/agent/service/deregister/10.2.0.2")
    assert answer.status == 200

    async def is_known() -> bool:
        return await door.addresses("web.service.dc2.consul") == {"10.2.0.1"}

    await until(is_known)
    assert (await door.udp("none.service.dc2.consul")).rcode() == dns.rcode.NXDOMAIN
    query = {"Name": "Readers", "Service": {"Service": "web", "Tags": ["blue"]}}
    assert (await far.ask("POST", "/v1/query", json=query)).status == 200
    for name in ("readers.query.dc2.consul", "_readers._tcp.query.dc2.dc.consul"):
        assert await door.addresses(name) == {"10.2.0.1"}
    for name in ("readers.query.consul", "writers.query.dc2.consul"):
        assert (await door.udp(name)).rcode() == dns.rcode.NXDOMAIN
