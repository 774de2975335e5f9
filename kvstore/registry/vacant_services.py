"""Services that have no instance now, but have had one within the registry's history.

The catalog drops a service with its last instance. Gateways must still distinguish a service that
is down (503) from a name that was never registered (500). The journal is replicated and survives
restarts, so it is the source; this module only indexes it. Members without a mesh never read it.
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
from kvstore.registry.limits import HISTORY_SLICE_RECORDS, REBUILD_RETRY_S
from kvstore.store.statemachine import DELETE, Job, StateView

if TYPE_CHECKING:
    from kvstore.registry.catalog_entries import Delta, DeltaCallback, Service, Subscription
    from kvstore.store.member.member import Member


_PAGE_RECORDS: Final = 10_000
"""The journal can have a million records. Clients wait only for the newest page."""


class _LiveCatalog(Protocol):
    """The catalog of services that currently have instances."""

    @property
    def services(self) -> Mapping[ServiceName, Service]: ...

    async def wait_ready(self) -> None: ...

    def subscribe(self, callback: DeltaCallback, /) -> Subscription: ...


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
        self._loaded: asyncio.Event | None = None
        self.listeners: list[Callable[[Collection[ServiceName]], None]] = []
        """Called with services that were found in the journal, or have expired from it."""

    @property
    def names(self) -> Collection[ServiceName]:
        """A live view of the service names."""
        return self._revisions.keys()

    async def load(self) -> None:
        """Returns when recent history has been read. The rest follows in the background."""
        await self._catalog.wait_ready()
        if self._loaded is None:
            self._loaded = asyncio.Event()
            self._catalog.subscribe(self._catalog_changed)
            self._read(None)
        await self._loaded.wait()

    def _read(self, stop: int | None) -> None:
        self._member.kv.read(
            partial(_read_page, stop), partial(self._add, stop), linearizable=False
        )

    def _add(self, stop: int | None, page: _Page | None, error: EtcdError | None) -> None:
        assert self._loaded is not None
        self._loaded.set()
        if page is None:
            if error != STOPPED:
                asyncio.get_running_loop().call_later(REBUILD_RETRY_S, self._read, stop)
            return
        vacant = [name for name in page.deletions if name not in self._catalog.services]
        for name in vacant:
            self._set(name, max(page.deletions[name], self._revisions.get(name, 0)))
        self._notify(vacant)
        if page.next_stop is not None:
            asyncio.get_running_loop().call_soon(self._read, page.next_stop)

    def _catalog_changed(self, deltas: Sequence[Delta] | None) -> None:
        if deltas is None:
            self._read(None)  # changes were skipped
            return
        for delta in deltas:
            if delta.name.of in self._catalog.services:
                self._revisions.pop(delta.name.of, None)
            else:
                self._set(delta.name.of, delta.revision)
        if self._revisions:
            self._expire()

    def _set(self, name: ServiceName, revision: int) -> None:
        self._revisions[name] = revision
        heappush(self._heap, (revision, name))
        if len(self._heap) > 2 * len(self._revisions):
            self._heap = sorted((at, each) for each, at in self._revisions.items())

    def _expire(self) -> None:
        """Drops the services whose records have left the journal."""
        with closing(self._member.machine.view()) as view:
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


def _read_page(stop: int | None, view: StateView) -> Job[_Page]:
    """Reads whole revisions before `stop`, the newest first."""
    deletions: dict[ServiceName, int] = {}
    previous = 0
    for count, record in enumerate(view.journal(0, stop, newest_first=True), 1):
        if count > _PAGE_RECORDS and record.revision != previous:
            return _Page(deletions, previous)
        previous = record.revision
        if record.op == DELETE:
            with suppress(ValidationError):  # clients can put any key under the prefix
                deletions.setdefault(split_key(record.key).of, record.revision)
        if count % HISTORY_SLICE_RECORDS == 0:
            yield
    return _Page(deletions, None)
