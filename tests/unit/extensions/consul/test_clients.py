"""Tests the request sequences of well-known Consul clients."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from tests.support.event_loops import on_loop
from tests.unit.extensions.consul.api import ConsulClient, json_of, serving


class Watch:
    """A blocking query that is repeated with the index of its last response."""

    def __init__(self, api: ConsulClient, path: str) -> None:
        self._api = api
        self._path = path
        self.index = 0

    async def next(self) -> Any:
        path = f"{self._path}&index={self.index}" if self.index else self._path
        async with asyncio.timeout(5):
            response = await self._api.request("GET", path)
        self.index = int(response.headers["X-Consul-Index"])
        return json_of(response)


@on_loop
async def test_prometheus(tmp_path: Path) -> None:
    """Prometheus lists services and watches each. Targets need addresses, ports, tags and
    metadata."""
    async with serving(tmp_path, datacenter="north") as api:
        await api.register("web", ID="web-1", Port=80, Tags=["v1"], Check={"TTL": "60s"})
        assert (await api.get("agent/self"))["Config"]["Datacenter"] == "north"
        services = Watch(api, "catalog/services?stale=&wait=120000ms")
        assert await services.next() == {"web": ["v1"]}
        web = Watch(api, "health/service/web?stale=&wait=120000ms")
        (target,) = await web.next()
        assert target["Node"]["Meta"] == {}
        assert target["Node"]["TaggedAddresses"]["lan"] == target["Node"]["Address"] == "127.0.0.1"
        assert (target["Service"]["Address"], target["Service"]["Port"]) == ("", 80)
        more = asyncio.ensure_future(web.next())
        await api.register("web", ID="web-2", Address="10.0.0.2", Port=80)
        assert len(await more) == 2


@on_loop
async def test_traefik_with_watch(tmp_path: Path) -> None:
    """Traefik rereads every service when either of two blocking queries returns."""
    async with serving(tmp_path) as api:
        for number in range(20):
            await api.register(f"s-{number}", Port=80, Tags=["traefik.enable=true"])
        services = Watch(api, "catalog/services?")
        states = Watch(api, "health/state/any?")
        assert len(await services.next()) == 20
        await states.next()
        both = [asyncio.ensure_future(watch.next()) for watch in (services, states)]
        await api.register("s-7", Port=81, Tags=["traefik.enable=true"])
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        done, waiting = await asyncio.wait(both, timeout=0.1)
        assert len(done) == 1, "one change must wake only one query"
        await api.register("s-7", Port=81, Check={"TTL": "60s"})
        await asyncio.wait(waiting)
        (entry,) = await api.get("health/service/s-7")
        assert entry["Service"]["Port"] == 81


@on_loop
async def test_consul_template(tmp_path: Path) -> None:
    """consul-template runs a blocking query for each dependency of a template."""
    async with serving(tmp_path) as api:
        web = Watch(api, "health/service/web?passing=1&stale=&wait=60000ms")
        names = Watch(api, "catalog/services?stale=&wait=60000ms")
        nodes = Watch(api, "catalog/nodes?stale=&wait=60000ms")
        assert [await watch.next() for watch in (web, names, nodes)] == [[], {}, []]
        waiting = [asyncio.ensure_future(watch.next()) for watch in (web, names, nodes)]
        await api.register("web", Port=80)
        found = await asyncio.gather(*waiting)
        assert [len(each) for each in found] == [1, 1, 1]


@on_loop
async def test_go_and_python(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        # The Go client needs an index above 0, and the Python client needs the header.
        unknown = Watch(api, "health/service/none?")
        assert await unknown.next() == []
        assert unknown.index >= 1
        body = {"ID": "go1", "Name": "goapp", "Tags": ["x"], "Port": 99, "Check": {"TTL": "30s"}}
        await api.put("agent/service/register", {**body, "Checks": None})
        update = {"Status": "passing", "Output": ""}
        await api.put("agent/check/update/service:go1", update)
        assert len(await api.get("health/service/goapp?passing=1")) == 1
