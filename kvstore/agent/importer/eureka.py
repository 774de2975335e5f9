"""Reads the list of a Eureka server once, and after that only the changes.

If a server was restarted, its list is empty, and fills as the clients come back. So an
instance is removed at once if the server says that it was removed, but only after a while if
it is just missing.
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
"""With this status the server refuses to tell changes, and only tells everything."""
_Name = tuple[str, str]
_Record = Mapping[str, Any]


class EurekaSource:
    """One Eureka server."""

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
        """Since when each of these instances has been missing in the server's list."""
        self._current = False
        """Whether the records are those of the last answer. After an error
        everything is read anew."""

    async def read(self) -> Seen:
        """Reads everything. Raises SourceError."""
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
        """Asks for changes from time to time, until there are any. Raises SourceError."""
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
            raise SourceError(f"{self._asking.place} is not understood: {error}") from None


def _name(record: _Record) -> _Name:
    """The application and the id of an instance. Without an id, the host's name is used."""
    id_ = record.get("instanceId") or record.get("hostName")
    return str(record.get("app")).upper(), str(id_)


def _hash(records: Iterable[_Record]) -> str:
    """How many instances have each status, in the form in which the server counts them."""
    counts = Counter(str(record.get("status")) for record in records)
    return "".join(f"{status}_{count}_" for status, count in sorted(counts.items()))


def _instance(record: _Record) -> Instance:
    """Reads an instance. Raises Invalid."""
    instance = from_eureka(record)
    # An override there is no operator's override here. When it ends there, it ends here, too.
    return instance._replace(reported=instance.override or instance.reported, override=None)
