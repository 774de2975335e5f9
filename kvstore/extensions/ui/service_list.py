"""Caches each service's row of the service list as JSON, and keeps it current while clients are
reading it.

A change re-renders one row, regardless of the number of clients. Each row records the revision at
which it changed, so a reconnecting client receives only newer rows.
"""

from __future__ import annotations

import asyncio
import json
import re
from bisect import bisect_left, insort
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Any, Final, NamedTuple

from kvstore.api.registry import RegistryApi
from kvstore.extensions.ui import limits, representations
from kvstore.extensions.ui.response import json_text
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.fields import ROUTABLE, ServiceName, Status
from kvstore.model.routability import routable
from kvstore.registry.authorization import may_read
from kvstore.registry.catalog_entries import CatalogEntry, Delta, SelfPreservationRecord
from kvstore.store.statemachine.auth.permissions import UserPermissions

FAILING, IMPAIRED, HEALTHY = range(3)
"""Health levels: no instance is routable, some instances have problems, or there are no
problems."""
_HEALTH_NAMES = ("failing", "impaired", "well")
_PROBLEM_STATUSES = frozenset((Status.DOWN, Status.DEGRADED, Status.UNKNOWN))
"""Statuses that indicate a problem rather than an operator's decision."""


class ServiceRow(NamedTuple):
    """One service's row."""

    health: int
    name: ServiceName
    """Rows are sorted by `health`, then `name`."""
    since: int
    """The revision at which the row last changed."""
    instances: int
    text: str
    """The row as JSON."""
    words: str
    """The text that filters search."""

    @property
    def cursor(self) -> str:
        """The row's pagination cursor. Cursors sort like rows, because a comma sorts before every
        character of a name."""
        return f"{self.health},{self.name.namespace},{self.name.service}"


class RowChanges(NamedTuple):
    """The changes since a revision."""

    revision: int
    """The revision up to which these changes are complete."""
    rows: Sequence[ServiceRow]
    removed: Sequence[ServiceName]
    reset: bool = False
    """Whether the changes are no longer known, so that the client must reload everything."""


class ServiceList:
    """One member's cache of service rows, so that a change rebuilds only the rows it affects."""

    def __init__(self, registry: RegistryApi) -> None:
        self._registry = registry
        self._rows: dict[ServiceName, ServiceRow] = {}
        """Rows by service, with the most recently changed last."""
        self._lists: dict[UserPermissions | None, list[ServiceRow]] = {}
        """The sorted rows that each recent user may read, so that a request need not filter and
        sort them again."""
        self._self_preservation: dict[ServiceName, SelfPreservationRecord] = {}
        self._dirty: set[ServiceName] = set()
        """Services whose rows must be refreshed."""
        self._removed: deque[tuple[int, ServiceName]] = deque()
        self._removed_after = 0
        """`_removed` covers the services removed after this revision."""
        self.revision = 0
        """The revision that the rows reflect."""
        self._lock = asyncio.Lock()
        self._indexer = registry.follow("ui services", self._mark_dirty)
        """It runs from the first request until the cache has been idle for a while."""
        self._idle_timer: asyncio.TimerHandle | None = None
        self.changed = asyncio.Event()
        """Set when rows may have changed."""

    async def rows(
        self, get_permissions: Callable[[], UserPermissions | None] = lambda: None
    ) -> Sequence[ServiceRow]:
        """Returns the current rows that a user may read, least healthy first. Callers must not
        modify the list, or use it after they have yielded to the event loop."""
        await self._sync()
        async with self._lock:
            permissions = get_permissions()
            rows = self._lists.pop(permissions, None)
            if rows is None:
                rows = []
                async for row in time_sliced(self._rows.values()):
                    if may_read(permissions, row.name):
                        insort(rows, row)
            self._lists[permissions] = rows
            if len(self._lists) > limits.LISTS_MAX:
                del self._lists[next(iter(self._lists))]
        latest = get_permissions()
        return rows if latest is permissions else [r for r in rows if may_read(latest, r.name)]

    async def row(self, name: ServiceName) -> ServiceRow | None:
        """Returns the current row of one service."""
        await self._sync()
        return self._rows.get(name)

    async def changes_since(self, after: int) -> RowChanges:
        """Returns the changes after a revision."""
        await self._sync()
        if after < self._removed_after or after > self.revision:
            return RowChanges(self.revision, (), (), reset=True)
        rows = list(takewhile(lambda row: row.since > after, reversed(self._rows.values())))
        removed = {
            name: None for at, name in self._removed if at > after and name not in self._rows
        }
        return RowChanges(self.revision, rows, list(removed))

    def close(self) -> None:
        """Drops the cache and stops following the catalog."""
        self._indexer.stop()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._rows, self._lists, self._dirty = {}, {}, set()

    # ---- refreshing ------------------------------------------------------------------------

    async def _sync(self) -> None:
        """Brings the rows up to date."""
        await self._registry.wait_ready()
        async with self._lock:
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            if not self._indexer.is_running:
                self._indexer.start()
                self._removed.clear()
                self._removed_after = self._registry.revision
            try:
                while not self._indexer.ready:
                    await self._indexer.wait_ready()
                await self._refresh()
            finally:
                loop = asyncio.get_running_loop()
                self._idle_timer = loop.call_later(limits.CACHE_IDLE_S, self.close)

    def _mark_dirty(self, deltas: Sequence[Delta]) -> None:
        """Renders nothing, because this runs while the member is applying entries."""
        self._dirty.update(delta.name.of for delta in deltas)
        self.changed.set()

    async def _refresh(self) -> None:
        revision = self._registry.revision
        records = dict(self._registry.self_preservation)
        names = self._dirty
        names |= {
            name
            for name in records.keys() | self._self_preservation.keys()
            if records.get(name) is not self._self_preservation.get(name)
        }
        self._dirty, self._self_preservation = set(), records
        try:
            async for name in time_sliced(names):
                await self._refresh_row(name)
        except BaseException:  # the client may disconnect during the refresh
            self._dirty |= names
            raise
        self.revision = revision

    async def _refresh_row(self, name: ServiceName) -> None:
        """Refreshes one service's row, which may then be newer than the others."""
        revision, service = self._registry.revision, self._registry.service(name)
        if service is None:
            if name in self._rows:
                self._replace(name, None)
                self._record_removal(revision, name)
            return
        entries = list(service.entries.values())
        row = await _build_row(name, entries, self._self_preservation.get(name), revision)
        before = self._rows.get(name)
        if before is None or before.text != row.text:
            self._replace(name, row)

    def _replace(self, name: ServiceName, row: ServiceRow | None) -> None:
        before = self._rows.pop(name, None)
        if row is not None:
            self._rows[name] = row
        for permissions, rows in self._lists.items():
            if may_read(permissions, name):
                if before is not None:
                    del rows[bisect_left(rows, before)]
                if row is not None:
                    insort(rows, row)

    def _record_removal(self, revision: int, name: ServiceName) -> None:
        self._removed.append((revision, name))
        while len(self._removed) > limits.REMOVED_MAX:
            self._removed_after = self._removed.popleft()[0]


async def _build_row(
    name: ServiceName,
    entries: Sequence[CatalogEntry],
    record: SelfPreservationRecord | None,
    since: int,
) -> ServiceRow:
    counts: Counter[str] = Counter()
    versions: Counter[str] = Counter()
    zones: Counter[str] = Counter()
    tags: dict[str, None] = {}
    stale = 0
    healthy: list[InstanceSummary] = []
    async for entry in time_sliced(entries):
        summary = summarize(entry)
        if summary is None:
            continue
        counts[summary.status] += 1
        versions[summary.version] += 1
        zones[summary.zone] += 1
        if summary.tags:
            tags.update(dict.fromkeys(summary.tags))
        stale += summary.stale
        if summary.status in ROUTABLE:
            healthy.append(summary)
    del versions[""], zones[""]
    health = HEALTHY
    if not healthy:
        health = FAILING
    elif stale or record is not None or not _PROBLEM_STATUSES.isdisjoint(counts):
        health = IMPAIRED
    fields: dict[str, Any] = {
        "namespace": name.namespace,
        "service": name.service,
        "health": _HEALTH_NAMES[health],
        "instances": counts.total(),
        "routable": len(routable(healthy)),
        "stale": stale,
        "counts": dict(sorted(counts.items())),
        "versions": dict(sorted(versions.items())),
        "zones": dict(sorted(zones.items())),
        "tags": sorted(tags),
        # This value is the same on every member, regardless of when it started.
        "revision": max((entry.revision for entry in entries), default=0),
        "guard": None if record is None else representations.self_preservation(name, record),
    }
    words = " ".join((*name, _HEALTH_NAMES[health], *counts, *versions, *zones, *tags)).lower()
    return ServiceRow(health, name, since, counts.total(), json_text(fields), words)


# ---- instance summaries --------------------------------------------------------------------------


class InstanceSummary(NamedTuple):
    """The instance fields that the service list needs."""

    status: str
    version: str
    zone: str
    tags: tuple[str, ...]
    stale: bool
    weight: int = 1


_TAIL: Final = re.compile(
    rb'"stale":(true|false),"status":"([A-Z_]+)","tags":(\[[^]\\]*\]),"ttl_s":\d+,'
    rb'"version":"([^"\\]*)","weight":(\d+),"zone":"([^"\\]*)"\}'
)


@lru_cache(maxsize=limits.SUMMARY_CACHE_SIZE)
def _parse_tail(tail: bytes) -> InstanceSummary | None:
    """Parses the summary from the end of a value written by the registry. Returns None for any
    other layout.

    The result is cached, because many instances have the same tail.
    """
    match = _TAIL.fullmatch(tail)
    if match is None:
        return None
    stale, status, tags, version, weight, zone = match.groups()
    try:
        return InstanceSummary(
            status.decode(),
            version.decode(),
            zone.decode(),
            tuple(json.loads(tags)),
            stale == b"true",
            int(weight),
        )
    except ValueError:
        return None


def summarize(entry: CatalogEntry) -> InstanceSummary | None:
    """Returns an instance's summary, or None if the value is not an instance.

    Most values are only partly parsed, because a full parse is much slower.
    """
    if not entry.is_parsed:
        summary = _parse_tail(entry.value[entry.value.rfind(b'"stale":') :])
        if summary is not None:
            return summary
    instance = entry.instance
    if instance is None:
        return None
    return InstanceSummary(
        str(instance.status),
        instance.version,
        instance.zone,
        instance.tags,
        instance.stale,
        instance.weight,
    )
