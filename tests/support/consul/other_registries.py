"""Fake Consul and Eureka servers with the read APIs that the importer uses.

`FakeConsul` supports blocking queries. `FakeEureka` serves deltas and the hash code that lets
clients detect missed changes.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Self

from aiohttp import web

__all__ = ("FakeConsul", "FakeEureka")


class _Fake:
    """Base class of the fakes. While `unavailable` is set, every request fails."""

    def __init__(self) -> None:
        self.url = ""
        self.unavailable = False
        self.requests: list[str] = []
        """Requested paths, with query strings."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        app = web.Application(middlewares=[self._record_request])
        self._route(app.router)
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        assert site._server is not None
        self.url = f"http://127.0.0.1:{site._server.sockets[0].getsockname()[1]}"
        try:
            yield self
        finally:
            await runner.cleanup()

    @web.middleware
    async def _record_request(self, request: web.Request, handler: Any) -> web.StreamResponse:
        self.requests.append(request.path_qs)
        if self.unavailable:
            return web.Response(status=500, text="No cluster leader")
        rejection = self._rejection(request)
        return rejection if rejection is not None else await handler(request)

    def _rejection(self, request: web.Request) -> web.Response | None:
        return None

    def _route(self, router: web.UrlDispatcher) -> None:
        raise AssertionError("subclasses must implement this")


class FakeConsul(_Fake):
    """A Consul server with agents on several nodes."""

    def __init__(self, token: str = "") -> None:
        super().__init__()
        self.token = token
        self.entries: dict[str, dict[str, Any]] = {}
        """health/service entries by service ID."""
        self.pairs: dict[str, tuple[bytes, int]] = {}
        """Value and flags by key."""
        self._indexes = {"catalog": 10, "checks": 10}
        self._change_condition = asyncio.Condition()

    async def register(
        self, id_: str, name: str, *, node: str = "10.0.0.1", status: str = "passing", **fields: Any
    ) -> None:
        """Registers a service with one check on a node."""
        service = {
            "ID": id_,
            "Service": name,
            "Tags": [],
            "Meta": {},
            "Port": 8080,
            "Address": "",
            "Weights": {"Passing": 1, "Warning": 1},
            "EnableTagOverride": False,
            **fields,
        }
        agent = {"CheckID": "serfHealth", "Status": "passing", "ServiceID": "", "ServiceName": ""}
        check = {"CheckID": f"service:{id_}", "Status": status, "ServiceID": id_}
        self.entries[id_] = {
            "Node": {"Node": f"machine-{node}", "Address": node, "Datacenter": "dc1", "Meta": {}},
            "Service": service,
            "Checks": [agent, {**check, "ServiceName": name}],
        }
        await self._changed("catalog", "checks")

    async def deregister(self, id_: str) -> None:
        del self.entries[id_]
        await self._changed("catalog", "checks")

    async def find(self, id_: str, status: str) -> None:
        """Sets the status of a service's check."""
        self.entries[id_]["Checks"][1]["Status"] = status
        await self._changed("checks")

    async def _changed(self, *what: str) -> None:
        async with self._change_condition:
            for each in what:
                self._indexes[each] += 1
            self._change_condition.notify_all()

    def _rejection(self, request: web.Request) -> web.Response | None:
        credentials = request.headers.get("X-Consul-Token", "")
        if credentials and self.token and credentials != self.token:
            return web.Response(status=403, text="ACL not found")
        return None

    def _route(self, router: web.UrlDispatcher) -> None:
        router.add_get("/v1/catalog/services", self._services)
        router.add_get("/v1/health/state/any", self._checks)
        router.add_get("/v1/health/service/{name}", self._service)
        router.add_get("/v1/kv/", self._keys)

    def _may_read(self, request: web.Request) -> bool:
        return request.headers.get("X-Consul-Token", "") == self.token

    def _respond(self, request: web.Request, body: Any, index: int) -> web.Response:
        headers = {"X-Consul-Index": str(index)}
        if not self._may_read(request):
            headers["X-Consul-Results-Filtered-By-ACLs"] = "true"
            body = type(body)()
        return web.json_response(body, headers=headers)

    async def _wait(self, request: web.Request, what: str) -> int:
        known = int(request.query.get("index", 0))
        async with self._change_condition:
            if known:
                await self._change_condition.wait_for(lambda: self._indexes[what] > known)
            return self._indexes[what]

    async def _services(self, request: web.Request) -> web.Response:
        index = await self._wait(request, "catalog")
        names = {each["Service"]["Service"]: [] for each in self.entries.values()}
        return self._respond(request, {"consul": [], **names}, index)

    async def _checks(self, request: web.Request) -> web.Response:
        index = await self._wait(request, "checks")
        checks = [check for each in self.entries.values() for check in each["Checks"]]
        return self._respond(request, checks, index)

    async def _service(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        found = [each for each in self.entries.values() if each["Service"]["Service"] == name]
        return self._respond(request, found, self._indexes["checks"])

    async def _keys(self, request: web.Request) -> web.Response:
        assert "recurse" in request.query
        if not self.pairs:
            return web.Response(status=404, headers={"X-Consul-Index": "1"})
        body = [
            {
                "LockIndex": 0,
                "Key": key,
                "Flags": flags,
                "Value": base64.b64encode(value).decode() if value else None,
                "CreateIndex": 5,
                "ModifyIndex": 5,
            }
            for key, (value, flags) in sorted(self.pairs.items())
        ]
        return self._respond(request, body, 5)


class FakeEureka(_Fake):
    """A Eureka server without a response cache, so changes are visible immediately."""

    def __init__(self, user: str = "") -> None:
        super().__init__()
        self.user = user
        self.records: dict[str, dict[str, Any]] = {}
        self.deltas: dict[str, dict[str, Any]] = {}

    def register(self, id_: str, app: str, *, status: str = "UP", port: int = 8080) -> None:
        record = {
            "instanceId": id_,
            "hostName": "10.0.0.1",
            "app": app,
            "ipAddr": "10.0.0.1",
            "status": status,
            "overriddenStatus": "UNKNOWN",
            "port": {"$": port, "@enabled": "true"},
            "securePort": {"$": 443, "@enabled": "false"},
            "countryId": 1,
            "dataCenterInfo": {
                "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
                "name": "MyOwn",
            },
            "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 90},
            "metadata": {"zone": "a"},
            "vipAddress": app.lower(),
            "lastDirtyTimestamp": "1772366400000",
            "actionType": "ADDED",
        }
        self.records[id_] = self.deltas[id_] = record

    def remove(self, id_: str) -> None:
        self.deltas[id_] = {**self.records.pop(id_), "actionType": "DELETED"}

    def restart(self) -> None:
        """Simulates a restart."""
        self.records.clear()
        self.deltas.clear()

    def _rejection(self, request: web.Request) -> web.Response | None:
        credentials = request.headers.get("Authorization", "").removeprefix("Basic ")
        if base64.b64decode(credentials).decode() != self.user:
            return web.Response(status=401)
        return None

    def _route(self, router: web.UrlDispatcher) -> None:
        router.add_get("/eureka/apps/", self._apps)
        router.add_get("/eureka/apps/delta", self._delta)

    async def _apps(self, request: web.Request) -> web.Response:
        return self._respond(self.records)

    async def _delta(self, request: web.Request) -> web.Response:
        return self._respond(self.deltas)

    def _respond(self, records: dict[str, dict[str, Any]]) -> web.Response:
        apps: dict[str, list[Any]] = {}
        for record in records.values():
            apps.setdefault(record["app"], []).append(record)
        counts = Counter(record["status"] for record in self.records.values())
        body = {
            "versions__delta": "1",
            "apps__hashcode": "".join(f"{name}_{count}_" for name, count in sorted(counts.items())),
            "application": [{"name": name, "instance": each} for name, each in apps.items()],
        }
        return web.Response(
            text=json.dumps({"applications": body}), content_type="application/json"
        )
