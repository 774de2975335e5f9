"""Caches each service's row of the service list as JSON, and keeps it current while clients are
reading it.

A change re-renders one row, regardless of the number of clients. Each row records the revision at
which it changed, so a reconnecting client receives only newer rows.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Any, Final, NamedTuple

from kvstore.doors.http.turns import in_turns
from kvstore.doors.web import limits, shapes
from kvstore.doors.web.response import json_text
from kvstore.model.instances import ROUTABLE, Status
from kvstore.model.names import ServiceName
from kvstore.model.routability import routable
from kvstore.registry.catalog import Catalog, Delta, Entry, GuardNote, Subscription

__all__ = ("Board", "Facts", "Line", "News", "facts")

FAILING, IMPAIRED, WELL = range(3)
"""Health levels: no instance is routable, some instances have problems, or there are no
problems."""
_WORDS = ("failing", "impaired", "well")
_WRONG = frozenset((Status.DOWN, Status.DEGRADED, Status.UNKNOWN))
"""Statuses that indicate a problem rather than an operator's decision."""


class Line(NamedTuple):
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
    def place(self) -> str:
        """The row's pagination cursor. Cursors sort like rows, because a comma sorts before every
        character of a name."""
        return f"{self.health},{self.name.namespace},{self.name.service}"


class News(NamedTuple):
    """The changes since a revision."""

    revision: int
    """The revision up to which these changes are complete."""
    lines: Sequence[Line]
    gone: Sequence[ServiceName]
    anew: bool = False
    """Whether the changes are no longer known, so that the client must reload everything."""


class Board:
    """One member's cache of service rows."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._lines: dict[ServiceName, Line] = {}
        """Rows by service, with the most recently changed last."""
        self._order: list[Line] | None = None
        self._guards: dict[ServiceName, GuardNote] = {}
        self._dirty: set[ServiceName] | None = None
        """Services whose rows must be refreshed. None means all."""
        self._gone: deque[tuple[int, ServiceName]] = deque()
        self._gone_after = 0
        """`_gone` covers the services removed after this revision."""
        self._revision = 0
        self._lock = asyncio.Lock()
        self._subscription: Subscription | None = None
        self._unseen: asyncio.TimerHandle | None = None
        self.changed = asyncio.Event()
        """Set when rows may have changed."""

    @property
    def revision(self) -> int:
        """The revision that the rows reflect."""
        return self._revision

    async def lines(self) -> Sequence[Line]:
        """Returns the current rows, least healthy first. Callers must not modify the list."""
        await self._settle()
        if self._order is None:
            self._order = sorted(self._lines.values())
        return self._order

    async def line(self, name: ServiceName) -> Line | None:
        """Returns the current row of one service."""
        await self._settle()
        return self._lines.get(name)

    async def news(self, after: int) -> News:
        """Returns the changes after a revision."""
        await self._settle()
        if after < self._gone_after or after > self._revision:
            return News(self._revision, (), (), anew=True)
        lines = list(takewhile(lambda line: line.since > after, reversed(self._lines.values())))
        gone = {name: None for at, name in self._gone if at > after and name not in self._lines}
        return News(self._revision, lines, list(gone))

    def close(self) -> None:
        """Drops the cache and unsubscribes from the catalog."""
        if self._subscription is not None:
            self._subscription.close()
            self._subscription = None
        if self._unseen is not None:
            self._unseen.cancel()
            self._unseen = None
        self._lines, self._order, self._dirty = {}, None, None

    # ---- refreshing ------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Brings the rows up to date."""
        await self._catalog.wait_ready()
        async with self._lock:
            self._seen()
            await self._refresh()

    def _seen(self) -> None:
        """Subscribes to the catalog if necessary and restarts the idle timer."""
        if self._subscription is None:
            self._subscription = self._catalog.subscribe(self._told)
            self._dirty = None
            self._gone.clear()
            self._gone_after = self._catalog.revision
        if self._unseen is not None:
            self._unseen.cancel()
        self._unseen = asyncio.get_running_loop().call_later(limits.UNSEEN_S, self.close)

    def _told(self, deltas: Sequence[Delta] | None) -> None:
        """Only marks services as dirty, because this runs while the member is applying entries."""
        if deltas is None:
            self._dirty = None
        elif self._dirty is not None:
            self._dirty.update(delta.name.of for delta in deltas)
        self.changed.set()

    async def _refresh(self) -> None:
        catalog = self._catalog
        revision = catalog.revision
        guards = dict(catalog.guards)
        if self._dirty is None:
            names: Iterable[ServiceName] = {**self._lines, **catalog.services}
        else:
            names = self._dirty
            names |= {
                name
                for name in guards.keys() | self._guards.keys()
                if guards.get(name) is not self._guards.get(name)
            }
        self._dirty, self._guards = set(), guards
        try:
            async for name in in_turns(names):
                await self._look_at(name)
        except BaseException:  # the client may disconnect during the refresh
            self._dirty = None
            raise
        self._revision = revision

    async def _look_at(self, name: ServiceName) -> None:
        """Refreshes one service's row, which may then be newer than the others."""
        revision, service = self._catalog.revision, self._catalog.service(name)
        if service is None:
            if self._lines.pop(name, None) is not None:
                self._order = None
                self._forget(revision, name)
            return
        entries = list(service.entries.values())
        line = await _line(name, entries, self._guards.get(name), revision)
        before = self._lines.get(name)
        if before is None or before.text != line.text:
            self._lines.pop(name, None)
            self._lines[name] = line
            self._order = None

    def _forget(self, revision: int, name: ServiceName) -> None:
        self._gone.append((revision, name))
        while len(self._gone) > limits.GONE_MAX:
            self._gone_after = self._gone.popleft()[0]


async def _line(
    name: ServiceName, entries: Sequence[Entry], guard: GuardNote | None, since: int
) -> Line:
    counts: Counter[str] = Counter()
    versions: Counter[str] = Counter()
    zones: Counter[str] = Counter()
    tags: dict[str, None] = {}
    stale = 0
    healthy: list[Facts] = []
    async for entry in in_turns(entries):
        found = facts(entry)
        if found is None:
            continue
        counts[found.status] += 1
        if found.version:
            versions[found.version] += 1
        if found.zone:
            zones[found.zone] += 1
        if found.tags:
            tags.update(dict.fromkeys(found.tags))
        stale += found.stale
        if found.status in ROUTABLE:
            healthy.append(found)
    health = WELL
    if not healthy:
        health = FAILING
    elif stale or guard is not None or not _WRONG.isdisjoint(counts):
        health = IMPAIRED
    told: dict[str, Any] = {
        "namespace": name.namespace,
        "service": name.service,
        "health": _WORDS[health],
        "instances": counts.total(),
        "routable": len(routable(healthy)),
        "stale": stale,
        "counts": dict(sorted(counts.items())),
        "versions": dict(sorted(versions.items())),
        "zones": dict(sorted(zones.items())),
        "tags": sorted(tags),
        # This value is the same on every member, regardless of when it started.
        "revision": max((entry.revision for entry in entries), default=0),
        "guard": None if guard is None else shapes.guard(name, guard),
    }
    words = " ".join((*name, _WORDS[health], *counts, *versions, *zones, *tags)).lower()
    return Line(health, name, since, counts.total(), json_text(told), words)


# ---- instance summaries --------------------------------------------------------------------------


class Facts(NamedTuple):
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


@lru_cache(maxsize=limits.TAILS_KEPT)
def _of_tail(tail: bytes) -> Facts | None:
    """Parses the summary from the end of a value written by the registry. Returns None for any
    other layout."""
    found = _TAIL.fullmatch(tail)
    if found is None:
        return None
    stale, status, tags, version, weight, zone = found.groups()
    try:
        return Facts(
            status.decode(),
            version.decode(),
            zone.decode(),
            tuple(json.loads(tags)),
            stale == b"true",
            int(weight),
        )
    except ValueError:
        return None


def facts(entry: Entry) -> Facts | None:
    """Returns an instance's summary, or None if the value is not an instance.

    Most values are only partly parsed, because a full parse takes a hundred times as long.
    """
    if not entry.is_read:
        found = _of_tail(entry.value[entry.value.rfind(b'"stale":') :])
        if found is not None:
            return found
    known = entry.instance
    if known is None:
        return None
    return Facts(
        str(known.status), known.version, known.zone, known.tags, known.stale, known.weight
    )
