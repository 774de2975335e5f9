"""Services that have no instance now, but have had one within the registry's history.

The catalog drops a service with its last instance. Gateways must still distinguish a service that
is down (503) from a name that was never registered (500). The journal is replicated and survives
restarts, so it is the source; this module only indexes it. Members without a mesh never read it.

The catalog's changes keep the index current. Only the journal knows the services that came and went
before it started or in a gap, so it is read for those revisions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from kvstore.errors import STOPPED, EtcdError
from kvstore.model.names import ServiceName, ValidationError, split_key
from kvstore.registry.limits import HISTORY_RETRY_S, HISTORY_SLICE_RECORDS
from kvstore.store.statemachine import DELETE, Job, StateView

if TYPE_CHECKING:
    from kvstore.registry.catalog_entries import Delta, Service
    from kvstore.store.member.indexes.indexer import Indexer
    from kvstore.store.member.member import Member


_PAGE_RECORDS: Final = 10_000
"""The journal can have a million records. Clients wait only for the newest page."""


class _LiveCatalog(Protocol):
    """The catalog of services that currently have instances."""

    @property
    def services(self) -> Mapping[ServiceName, Service]: ...

    @property
    def revision(self) -> int: ...

    def follow(
        self, name: str, apply: Callable[[Sequence[Delta]], None], *, on_gap: Callable[[], None]
    ) -> Indexer[Delta]: ...


class _Page(NamedTuple):
    deletions: dict[ServiceName, int]
    """The last revision that removed an instance of each service."""
    next_stop: int | None
    """The revision before which the next page lies; None if this is the last one."""


class VacantServices:
    """An index of the journal. It is empty until `load` is called."""

    def __init__(self, member: Member, catalog: _LiveCatalog) -> None:
        self._member = member
        self._catalog = catalog
        self._revisions: dict[ServiceName, int] = {}
        """The revision at which each service lost its last instance."""
        self._heap: list[tuple[int, ServiceName]] = []
        """The items of `_revisions` by revision, and some outdated ones."""
        self._indexer = catalog.follow("vacant services", self._apply, on_gap=self._read_gap)
        self._gap_end = 0
        """The revision at which the last gap ended."""
        self._loaded = asyncio.Event()
        self.listeners: list[Callable[[Collection[ServiceName]], None]] = []
        """Called with services that were added late, or have expired from the journal."""

    @property
    def names(self) -> Collection[ServiceName]:
        """A live view of the service names."""
        return self._revisions.keys()

    async def load(self) -> None:
        """Returns when recent history has been read. The rest follows in the background."""
        self._indexer.start()
        await self._loaded.wait()

    def _read_gap(self) -> None:
        start, self._gap_end = self._gap_end, self._catalog.revision
        self._read(start, self._gap_end + 1)

    def _read(self, start: int, stop: int) -> None:
        self._member.kv.read(
            partial(_read_page, start, stop), partial(self._add, start, stop), linearizable=False
        )

    def _add(self, start: int, stop: int, page: _Page | None, error: EtcdError | None) -> None:
        self._loaded.set()
        if page is None:
            if error != STOPPED:
                asyncio.get_running_loop().call_later(HISTORY_RETRY_S, self._read, start, stop)
            return
        vacant = [name for name in page.deletions if name not in self._catalog.services]
        for name in vacant:
            self._set(name, max(page.deletions[name], self._revisions.get(name, 0)))
        self._notify(vacant)
        if page.next_stop is not None:
            asyncio.get_running_loop().call_soon(self._read, start, page.next_stop)

    def _apply(self, deltas: Sequence[Delta]) -> None:
        for delta in deltas:
            if delta.name.of in self._catalog.services:
                self._revisions.pop(delta.name.of, None)
            else:
                self._set(delta.name.of, delta.revision)
        if not self._indexer.ready:
            # A listener's own indexer may have delivered these removals already.
            self._notify({delta.name.of for delta in deltas if delta.name.of in self._revisions})
        if self._revisions and not (self._member.kv.paused or self._member.stopped):
            self._expire()

    def _set(self, name: ServiceName, revision: int) -> None:
        self._revisions[name] = revision
        heappush(self._heap, (revision, name))
        if len(self._heap) > 2 * len(self._revisions):
            self._heap = sorted((at, each) for each, at in self._revisions.items())

    def _expire(self) -> None:
        """Drops the services whose records have left the journal."""
        with closing(self._member.machine.peek()) as view:
            oldest = view.journal_oldest()
        expired = []
        while oldest is not None and self._heap and self._heap[0][0] < oldest.revision:
            revision, name = heappop(self._heap)
            if self._revisions.get(name) == revision:
                del self._revisions[name]
                expired.append(name)
        self._notify(expired)

    def _notify(self, names: Collection[ServiceName]) -> None:
        for listener in self.listeners if names else ():
            listener(names)


def _read_page(start: int, stop: int, view: StateView) -> Job[_Page]:
    """Reads whole revisions from `start` to before `stop`, the newest first."""
    deletions: dict[ServiceName, int] = {}
    previous = 0
    for count, record in enumerate(view.journal(start, stop, newest_first=True), 1):
        if count > _PAGE_RECORDS and record.revision != previous:
            return _Page(deletions, previous)
        previous = record.revision
        if record.op == DELETE:
            with suppress(ValidationError):  # clients can put any key under the prefix
                deletions.setdefault(split_key(record.key).of, record.revision)
        if count % HISTORY_SLICE_RECORDS == 0:
            yield
    return _Page(deletions, None)
