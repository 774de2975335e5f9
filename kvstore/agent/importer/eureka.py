"""Reads a Eureka server's registry once, then polls for deltas.

A restarted server starts with an empty registry that fills as clients register again. An instance
is therefore removed immediately only on an explicit delete, and after a delay if it is merely
missing.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from kvstore.agent.importer import limits
from kvstore.agent.importer.http_client import Asking
from kvstore.agent.importer.source import Seen, SourceError
from kvstore.model.eureka import from_eureka, records_in
from kvstore.model.instances import Instance
from kvstore.model.names import Invalid

__all__ = ("EurekaSource",)

_FORBIDDEN: Final = 403
"""Status with which a server rejects delta requests when deltas are disabled."""
_Name = tuple[str, str]
_Record = Mapping[str, Any]


class EurekaSource:
    """An import source for one Eureka server."""

    def __init__(
        self,
        asking: Asking,
        clock: Callable[[], float],
        *,
        pause_s: float = limits.DELTA_PAUSE_S,
    ) -> None:
        """`clock` is monotonic, in seconds."""
        self._asking = asking
        self._clock = clock
        self._pause_s = pause_s
        self._records: dict[_Name, _Record] = {}
        self._missing: dict[_Name, float] = {}
        """Time at which each instance was first missing from the server's registry."""
        self._current = False
        """Whether the records are up to date. False after an error, which forces a full fetch."""

    async def read(self) -> Seen:
        """Returns all instances. Raises SourceError."""
        if not self._current:
            await self._read_all()
            self._current = True
        found, left_out = [], {}
        for name, record in self._records.items():
            try:
                found.append(_instance(record))
            except Invalid as error:
                left_out["/".join(name)] = str(error)
        return Seen(tuple(found), left_out)

    async def changed(self) -> None:
        """Polls for deltas until something changes. Raises SourceError."""
        before = dict(self._records)
        self._current = False
        while self._records == before:
            await asyncio.sleep(self._pause_s)
            answer = await self._asking.get("/apps/delta", accept=(_FORBIDDEN,))
            if answer.told is None:
                await self._read_all()
                continue
            for record in self._listed(answer.told):
                if record.get("actionType") == "DELETED":
                    self._records.pop(_name(record), None)
                    self._missing.pop(_name(record), None)
                else:
                    self._records[_name(record)] = record
            there = [each for name, each in self._records.items() if name not in self._missing]
            if _hash(there) != answer.told["applications"].get("apps__hashcode") or self._missing:
                await self._read_all()
        self._current = True

    async def _read_all(self) -> None:
        now = self._clock()
        answer = await self._asking.get("/apps/")
        found = {_name(record): record for record in self._listed(answer.told)}
        self._missing = {
            name: since
            for name in self._records.keys() - found.keys()
            if now - (since := self._missing.get(name, now)) < limits.MISSING_S
        }
        kept = {name: self._records[name] for name in self._missing}
        self._records = {**kept, **found}

    def _listed(self, told: Any) -> list[_Record]:
        try:
            return list(records_in(told))
        except Invalid as error:
            raise SourceError(f"invalid response from {self._asking.place}: {error}") from None


def _name(record: _Record) -> _Name:
    """Returns the application name and instance ID, which defaults to the host name."""
    id_ = record.get("instanceId") or record.get("hostName")
    return str(record.get("app")).upper(), str(id_)


def _hash(records: Iterable[_Record]) -> str:
    """Returns Eureka's reconciliation hash code: the instance counts by status."""
    counts = Counter(str(record.get("status")) for record in records)
    return "".join(f"{status}_{count}_" for status, count in sorted(counts.items()))


def _instance(record: _Record) -> Instance:
    """Converts a Eureka record. Raises Invalid."""
    instance = from_eureka(record)
    # Import Eureka's override as the reported status, so that it is cleared when Eureka clears it.
    return instance._replace(reported=instance.override or instance.reported, override=None)
