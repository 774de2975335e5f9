"""Keeps a line for each service, finished as JSON, and keeps it up to date while somebody looks.

A change costs one new line for its service, however many people look at the list. A line knows at
which revision it changed. So a client that comes back after a pause gets what is new since then.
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
"""The first means that nobody gets requests, the second that some instances are not as they should
be, and the last that all is well."""
_WORDS = ("failing", "impaired", "well")
_WRONG = frozenset((Status.DOWN, Status.DEGRADED, Status.UNKNOWN))
"""Nobody sets these statuses on purpose."""


class Line(NamedTuple):
    """The line of one service."""

    health: int
    name: ServiceName
    """Lines are sorted by these two."""
    since: int
    """The line has been like this since this revision."""
    instances: int
    text: str
    """The line as JSON."""
    words: str
    """A filter searches these words."""

    @property
    def place(self) -> str:
        """The line's place in the list, for a client that goes on behind it. These texts sort like
        the lines, because a comma comes before all characters of names."""
        return f"{self.health},{self.name.namespace},{self.name.service}"


class News(NamedTuple):
    """The changes since a revision."""

    revision: int
    """Everything up to this revision was sent."""
    lines: Sequence[Line]
    gone: Sequence[ServiceName]
    anew: bool = False
    """The changes are not known, so the client has to read everything again."""


class Board:
    """The lines of one member."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._lines: dict[ServiceName, Line] = {}
        """The lines by service. Those that changed last are at the end."""
        self._order: list[Line] | None = None
        self._guards: dict[ServiceName, GuardNote] = {}
        self._dirty: set[ServiceName] | None = None
        """These services have to be looked at again; None means all."""
        self._gone: deque[tuple[int, ServiceName]] = deque()
        self._gone_after = 0
        """`_gone` has the services that went after this revision."""
        self._revision = 0
        self._lock = asyncio.Lock()
        self._subscription: Subscription | None = None
        self._unseen: asyncio.TimerHandle | None = None
        self.changed = asyncio.Event()
        """Is set when there may be news."""

    @property
    def revision(self) -> int:
        """The revision of the lines."""
        return self._revision

    async def lines(self) -> Sequence[Line]:
        """Returns the present lines of all services. Those that need a look come first. The list
        must not be changed."""
        await self._settle()
        if self._order is None:
            self._order = sorted(self._lines.values())
        return self._order

    async def line(self, name: ServiceName) -> Line | None:
        """Returns the present line of one service."""
        await self._settle()
        return self._lines.get(name)

    async def news(self, after: int) -> News:
        """Returns what has changed after a revision."""
        await self._settle()
        if after < self._gone_after or after > self._revision:
            return News(self._revision, (), (), anew=True)
        lines = list(takewhile(lambda line: line.since > after, reversed(self._lines.values())))
        gone = {name: None for at, name in self._gone if at > after and name not in self._lines}
        return News(self._revision, lines, list(gone))

    def close(self) -> None:
        """Forgets the lines, because nobody looks any more."""
        if self._subscription is not None:
            self._subscription.close()
            self._subscription = None
        if self._unseen is not None:
            self._unseen.cancel()
            self._unseen = None
        self._lines, self._order, self._dirty = {}, None, None

    # ---- keeping up ------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Brings the lines up to date."""
        await self._catalog.wait_ready()
        async with self._lock:
            self._seen()
            await self._refresh()

    def _seen(self) -> None:
        """Notes that somebody looks, so that the lines are kept for a while."""
        if self._subscription is None:
            self._subscription = self._catalog.subscribe(self._told)
            self._dirty = None
            self._gone.clear()
            self._gone_after = self._catalog.revision
        if self._unseen is not None:
            self._unseen.cancel()
        self._unseen = asyncio.get_running_loop().call_later(limits.UNSEEN_S, self.close)

    def _told(self, deltas: Sequence[Delta] | None) -> None:
        """Only notes what has changed, because the member is in the middle of its work."""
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
        except BaseException:  # the client may leave in the middle
            self._dirty = None
            raise
        self._revision = revision

    async def _look_at(self, name: ServiceName) -> None:
        """Brings the line of one service up to date. It may then be newer than the others."""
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
        # All members have the same, whenever they have started.
        "revision": max((entry.revision for entry in entries), default=0),
        "guard": None if guard is None else shapes.guard(name, guard),
    }
    words = " ".join((*name, _WORDS[health], *counts, *versions, *zones, *tags)).lower()
    return Line(health, name, since, counts.total(), json_text(told), words)


# ---- what a line counts --------------------------------------------------------------------------


class Facts(NamedTuple):
    """What a list of services shows of an instance."""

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
    """Reads the facts at the end of a value, where the registry writes them. Returns None if
    somebody else wrote the value."""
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
    """Returns the facts of an instance, or None if the value is no instance. Most values are not
    read as a whole, which would take a hundred times as long."""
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
