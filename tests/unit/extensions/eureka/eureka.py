"""Test client for the Eureka API that sends the same requests as real clients."""

from __future__ import annotations

import gzip
import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvstore.extensions.eureka.app import make_app
from tests.support.in_process.frontends import Frontends, HttpResponse, http_frontends

MY_OWN = {
    "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
    "name": "MyOwn",
}
JSON = {"Accept": "application/json"}


def record(app: str = "PAY", host: str = "h1", **fields: Any) -> dict[str, Any]:
    """Returns a minimal valid record with additional `fields`."""
    return {"hostName": host, "app": app, "ipAddr": "10.0.0.1", "dataCenterInfo": MY_OWN, **fields}


class Eureka:
    """A Eureka client. Uses the first member by default."""

    def __init__(self, frontends: Frontends) -> None:
        self.frontends = frontends

    async def request(self, method: str, path: str, **options: Any) -> HttpResponse:
        headers = {"Accept-Encoding": "identity", **options.pop("headers", {})}
        return await self.frontends.request(method, f"/eureka/{path}", headers=headers, **options)

    async def post(self, data: dict[str, Any], **options: Any) -> HttpResponse:
        body = json.dumps({"instance": data}).encode()
        headers = {"Content-Type": "application/json", **options.pop("headers", {})}
        return await self.request(
            "POST", f"apps/{data['app']}", data=body, headers=headers, **options
        )

    async def put(self, path: str, **options: Any) -> int:
        return (await self.request("PUT", path, **options)).status

    async def delete(self, path: str, **options: Any) -> int:
        return (await self.request("DELETE", path, **options)).status

    async def json(self, path: str, **options: Any) -> Any:
        headers = {**JSON, **options.pop("headers", {})}
        response = await self.request("GET", path, headers=headers, **options)
        assert response.status == 200, response.text
        assert response.headers["Content-Type"] == "application/json"
        return json.loads(response.body)

    async def instance(self, path: str, **options: Any) -> dict[str, Any]:
        found: dict[str, Any] = (await self.json(f"apps/{path}", **options))["instance"]
        return found


class ClientCache:
    """A client's cached registry: one full fetch followed by deltas."""

    def __init__(self, client: Eureka, **options: Any) -> None:
        self._client = client
        self._options = options
        self.instances: dict[tuple[str, str], dict[str, Any]] = {}
        self.full_fetches = 0

    async def fetch(self) -> None:
        self.instances.clear()
        self.apply(await self._list("apps/"))
        self.full_fetches += 1

    async def catch_up(self) -> None:
        """Applies a delta, as clients do every 30 seconds."""
        delta = await self._list("apps/delta")
        self.apply(delta)
        if self.statuses != delta["apps__hashcode"]:
            await self.fetch()

    async def _list(self, path: str) -> dict[str, Any]:
        headers = {**JSON, "Accept-Encoding": "gzip", **self._options.get("headers", {})}
        response = await self._client.request("GET", path, **{**self._options, "headers": headers})
        found: dict[str, Any] = json.loads(gzip.decompress(response.body))["applications"]
        return found

    def apply(self, data: dict[str, Any]) -> None:
        for application in data["application"]:
            for each in application["instance"]:
                assert each["app"] == application["name"]
                key = each["app"], each["instanceId"]
                if each["actionType"] == "DELETED":
                    self.instances.pop(key, None)
                else:
                    self.instances[key] = each

    @property
    def statuses(self) -> str:
        counts = Counter(each["status"] for each in self.instances.values())
        return "".join(f"{status}_{count}_" for status, count in sorted(counts.items()))


@asynccontextmanager
async def eureka(directory: Path, *names: str, **fields: Any) -> AsyncIterator[Eureka]:
    async with http_frontends(directory, make_app, *names, **fields) as opened:
        yield Eureka(opened)
