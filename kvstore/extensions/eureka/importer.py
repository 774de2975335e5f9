"""Reads a Eureka server's registry once, then polls for deltas.

A restarted server starts with an empty registry that fills as clients register again. An instance
is therefore removed immediately only on an explicit delete, and after a delay if it is merely
missing.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import Source, SourceError, SourceSnapshot
from kvstore.cli.import_sources import HttpSourceKind
from kvstore.extensions.eureka.model import from_eureka, hash_code, records_in
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError

if TYPE_CHECKING:
    from kvstore.agent.importer.http_client import SourceClient
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.client.aio import AsyncClient

_FORBIDDEN: Final = 403
"""Status with which a server rejects delta requests when deltas are disabled."""
_Name = tuple[str, str]
_Record = Mapping[str, Any]


class EurekaSourceKind(HttpSourceKind):
    """`--from eureka`."""

    name = "eureka"
    title = "Eureka"
    examples = ("http://eureka.example:8761/eureka --follow",)
    default_path = "/eureka"

    async def source(
        self, http: SourceClient, client: AsyncClient, reporter: ImportReporter
    ) -> Source:
        return EurekaSource(http, asyncio.get_running_loop().time)


class EurekaSource:
    """An import source for one Eureka server."""

    def __init__(
        self,
        http: SourceClient,
        clock: Callable[[], float],
        *,
        interval_s: float = limits.DELTA_INTERVAL_S,
    ) -> None:
        """`clock` is monotonic, in seconds."""
        self._http = http
        self._clock = clock
        self._interval_s = interval_s
        self._records: dict[_Name, _Record] = {}
        self._missing: dict[_Name, float] = {}
        """Time at which each instance was first missing from the server's registry."""
        self._current = False
        """Whether the records are up to date. False after an error, which forces a full fetch."""

    async def read(self) -> SourceSnapshot:
        """Returns all instances. Raises SourceError."""
        if not self._current:
            await self._read_all()
            self._current = True
        instances, skipped = [], {}
        for name, record in self._records.items():
            try:
                instances.append(_instance(record))
            except ValidationError as error:
                skipped["/".join(name)] = str(error)
        return SourceSnapshot(tuple(instances), skipped)

    async def changed(self) -> None:
        """Polls for deltas until something changes. Raises SourceError."""
        before = dict(self._records)
        self._current = False
        while self._records == before:
            await asyncio.sleep(self._interval_s)
            response = await self._http.get("/apps/delta", accept=(_FORBIDDEN,))
            if response.data is None:
                await self._read_all()
                continue
            for record in self._listed(response.data):
                if record.get("actionType") == "DELETED":
                    self._records.pop(_name(record), None)
                    self._missing.pop(_name(record), None)
                else:
                    self._records[_name(record)] = record
            counts = Counter(str(each.get("status")) for each in self._records.values())
            expected = response.data["applications"].get("apps__hashcode")
            if self._missing or hash_code(counts) != expected:
                await self._read_all()
        self._current = True

    async def _read_all(self) -> None:
        now = self._clock()
        response = await self._http.get("/apps/")
        fetched = {_name(record): record for record in self._listed(response.data)}
        self._missing = {
            name: since
            for name in self._records.keys() - fetched.keys()
            if now - (since := self._missing.get(name, now)) < limits.MISSING_S
        }
        retained = {name: self._records[name] for name in self._missing}
        self._records = {**retained, **fetched}

    def _listed(self, data: Any) -> list[_Record]:
        try:
            return list(records_in(data))
        except ValidationError as error:
            raise SourceError(f"invalid response from {self._http.base_url}: {error}") from None


def _name(record: _Record) -> _Name:
    """Returns the application name and instance ID, which defaults to the host name."""
    id_ = record.get("instanceId") or record.get("hostName")
    return str(record.get("app")).upper(), str(id_)


def _instance(record: _Record) -> Instance:
    """Converts a Eureka record. Raises ValidationError."""
    instance = from_eureka(record)
    # Import Eureka's override as the reported status, so that it is cleared when Eureka clears it.
    return instance._replace(reported=instance.override or instance.reported, override=None)
