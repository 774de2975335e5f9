"""Reads Consul's catalog and detects changes with blocking queries.

One query watches the catalog and another the health checks. Neither identifies the service that
changed, so any response triggers a full read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from urllib.parse import quote

from kvstore.agent.importer import limits
from kvstore.agent.importer.http_client import SourceClient, SourceResponse
from kvstore.agent.importer.source import SourceError, SourceSnapshot
from kvstore.extensions.consul.model.services import instance_of, status_of
from kvstore.model.instances import Instance, Status
from kvstore.model.names import ValidationError

_CATALOG: Final = "/v1/catalog/services"
_CHECKS: Final = "/v1/health/state/any"
_INDEX: Final = "X-Consul-Index"
_FILTERED: Final = "X-Consul-Results-Filtered-By-ACLs"
_ITSELF: Final = "consul"
"""The service under which Consul's servers register themselves."""
_AGENT_CHECK: Final = "serfHealth"
"""The check that every node with a Consul agent has."""
_MAINTENANCE: Final = ("_service_maintenance", "_node_maintenance")


class ConsulSource:
    """An import source for one Consul datacenter."""

    def __init__(
        self, http: SourceClient, copy_acls: Callable[[], Awaitable[dict[str, str]]] | None = None
    ) -> None:
        """`copy_acls` runs before each read, and returns more paths to watch with their indexes."""
        self._copy_acls = copy_acls
        self._http = http
        self._indexes = {_CATALOG: "", _CHECKS: ""}
        """Last index seen for each blocking query."""

    async def read(self) -> SourceSnapshot:
        """Reads all services except Consul itself. Raises SourceError."""
        self._indexes = dict(await self._copy_acls()) if self._copy_acls else {}
        # Record both indexes first, so that `changed` misses no later update.
        await self._query(_CHECKS)
        catalog = await self._query(_CATALOG)
        names = [name for name in _object(catalog.data) if name != _ITSELF]
        slots = asyncio.Semaphore(limits.MAX_CONCURRENCY)

        async def service(name: str) -> SourceResponse:
            async with slots:
                return await self._http.get(f"/v1/health/service/{quote(name, safe='')}")

        responses = await asyncio.gather(*map(service, names))
        instances, skipped = [], {}
        for response in responses:
            for entry in _objects(response.data):
                data = _object(entry.get("Service"))
                try:
                    instances.append(_instance(entry))
                except ValidationError as error:
                    skipped[f"{data.get('Service')}/{data.get('ID')}"] = str(error)
        complete = not any(each.headers.get(_FILTERED) == "true" for each in (catalog, *responses))
        return SourceSnapshot(tuple(instances), skipped, complete)

    async def changed(self) -> None:
        """Waits until a blocking query reports a change. Raises SourceError."""
        waiting = {asyncio.create_task(self._next(path)) for path in self._indexes}
        try:
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
        finally:
            for each in waiting:
                each.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)

    async def _next(self, path: str) -> None:
        """Repeats a blocking query until its index changes."""
        before = self._indexes[path]
        while self._indexes[path] == before:
            await self._query(path, before)

    async def _query(self, path: str, index: str = "") -> SourceResponse:
        query = f"?index={index}&wait={limits.WAIT_S}s" if index else ""
        # Consul adds a jitter of up to one sixteenth of the wait time.
        response = await self._http.get(path + query, wait_s=limits.WAIT_S * 17 / 16)
        self._indexes[path] = response.headers.get(_INDEX, "")
        if not self._indexes[path]:
            raise SourceError(
                f"{self._http.base_url} did not send an {_INDEX} header; check that it is a Consul "
                "server"
            )
        return response


def _object(data: Any) -> Mapping[str, Any]:
    return data if isinstance(data, dict) else {}


def _objects(data: Any) -> list[Mapping[str, Any]]:
    return [each for each in data if isinstance(each, dict)] if isinstance(data, list) else []


def _instance(entry: Mapping[str, Any]) -> Instance:
    """Converts a `health/service` entry, deriving the status from its checks. Raises
    ValidationError."""
    node = _object(entry.get("Node"))
    checks = {
        str(each.get("CheckID")): str(each.get("Status")) for each in _objects(entry.get("Checks"))
    }
    address = str(node.get("Address", ""))
    # After migration, the application registers without a Consul agent, and its node is named after
    # this address. Using the same name here lets that registration replace the copy. Nodes without
    # an agent keep their names.
    name = address if _AGENT_CHECK in checks else str(node.get("Node", ""))
    instance = instance_of(_object(entry.get("Service")), name, address)
    return instance._replace(reported=_status(checks))


def _status(checks: Mapping[str, str]) -> Status:
    if any(id_.startswith(_MAINTENANCE) for id_ in checks):
        return Status.OUT_OF_SERVICE
    return status_of(checks.values())
