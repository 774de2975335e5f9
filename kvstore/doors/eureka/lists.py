"""Builds and caches the application lists that Eureka clients fetch.

A list reflects every change applied before the request. It is assembled in time slices from cached
per-instance fragments, and compressed in a thread if it is large.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from time import perf_counter, thread_time
from typing import NamedTuple, TypeVar

from kvstore.doors.eureka import limits
from kvstore.doors.eureka.forms import Form
from kvstore.doors.eureka.shown import EMPTY, Application, Change, Follower, Shown, State
from kvstore.doors.http.door import packed
from kvstore.doors.http.turns import Turn
from kvstore.model.eureka import service_of, to_eureka
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName
from kvstore.registry.catalog import Catalog
from kvstore.registry.rights import may_read
from kvstore.store.node.users import Rights

__all__ = ("Lists", "Pace", "Wanted", "packed")

Body = bytes | bytearray
Part = tuple[str, Iterable[Shown | Change]]
"""An application's name and its entries in a list."""


class Wanted(NamedTuple):
    """The variant of a list that a client requests."""

    form: Form
    gzip: bool
    rights: Rights | None
    """The client's permissions; None means unrestricted. Clients of the same user share one
    object."""


class Lists:
    """One member's list cache."""

    def __init__(self, catalog: Catalog, follower: Follower, clock: Callable[[], float]) -> None:
        self._catalog = catalog
        self._follower = follower
        self._clock = clock
        self._pace = Pace()
        self._lock = asyncio.Lock()
        self._state = EMPTY
        self._kept: dict[tuple[bool, Wanted], Body] = {}
        """Lists built from `_state`, keyed by whether they are deltas and by variant."""

    async def begin(self) -> None:
        """Takes the initial snapshot at startup, so that later changes can be served as deltas."""
        await self._catalog.wait_ready()
        await self.newest()

    async def newest(self) -> State:
        """Returns the current snapshot. Raises TimeoutError if the catalog does not load in
        time."""
        if not self._catalog.ready:
            async with asyncio.timeout(limits.READY_WAIT_S):
                await self._catalog.wait_ready()
        heard = self._follower.heard
        if self._is_as_of(heard):
            return self._state
        async with self._lock:
            return await self._newest(heard)

    def _is_as_of(self, heard: int) -> bool:
        return self._state.heard >= heard and self._clock() < self._state.best_before

    async def _newest(self, heard: int) -> State:
        if not self._is_as_of(heard):
            await self._pace.rest()
            with self._pace:
                self._state = await self._follower.renewed(self._pace)
            self._kept.clear()
        return self._state

    async def every(self, wanted: Wanted) -> Body:
        """Returns all applications."""
        return await self._list(wanted, is_delta=False)

    async def delta(self, wanted: Wanted) -> Body:
        """Returns the recent changes and the status counts of all instances."""
        return await self._list(wanted, is_delta=True)

    async def _list(self, wanted: Wanted, *, is_delta: bool) -> Body:
        await self.newest()
        key = is_delta, wanted
        kept = self._kept.get(key)
        if kept is not None:
            return kept
        async with self._lock:
            # Another request may have built the list while this one waited for the lock.
            kept = self._kept.get(key)
            if kept is not None:
                return kept
            plain_key = is_delta, wanted._replace(gzip=False)
            body = self._kept.get(plain_key)
            with self._pace:
                if body is None:
                    body = await self._written(wanted, is_delta=is_delta)
                    self._keep(plain_key, body)
                if wanted.gzip:
                    body = await self._packed(body)
                    self._keep(key, body)
            return body

    def _keep(self, key: tuple[bool, Wanted], body: Body) -> None:
        if len(self._kept) >= limits.KEPT_MAX:
            self._kept.clear()
        self._kept[key] = body

    async def _written(self, wanted: Wanted, *, is_delta: bool) -> Body:
        state = self._state
        readable = []
        counts: Counter[str] = Counter()
        for application in state.applications.values():
            if may_read(wanted.rights, application.service):
                readable.append(application)
                counts.update(application.statuses)
            if self._pace.due:
                await self._pace.pause()
        version = str(state.revision) if is_delta else "1"
        parts = _changed(state, readable, wanted.rights) if is_delta else _all(readable)
        around = wanted.form.applications(version, _statuses(counts))
        return await self._joined(wanted.form, parts, around)

    # ---- rarely requested lists, which are not cached ------------------------------------

    async def application(self, name: str, wanted: Wanted) -> Body | None:
        """Returns all instances of an application, or None if there are none."""
        state = await self.newest()
        service = ServiceName(DEFAULT_NAMESPACE, service_of(name))
        if not may_read(wanted.rights, service):
            return None
        found = [each for each in state.applications.values() if each.service == service]
        if not found:
            return None
        # Names that differ only in characters invalid in a DNS label map to the same service.
        shown_as = found[0].name if len(found) == 1 else name.upper()
        instances = [shown for each in found for shown in each.instances.values()]
        async with self._lock:
            with self._pace:
                around = wanted.form.around_application
                body = await self._joined(wanted.form, [(shown_as, instances)], around)
                return await self._packed(body) if wanted.gzip else body

    async def at_address(self, vip: str, wanted: Wanted, *, secure: bool) -> Body:
        """Returns the instances that serve a VIP address."""
        state = await self.newest()
        async with self._lock:
            with self._pace:
                found: list[Part] = []
                counts: Counter[str] = Counter()
                for each in state.applications.values():
                    if may_read(wanted.rights, each.service):
                        serving = await self._serving(each, vip.lower(), secure=secure)
                        if serving:
                            found.append((each.name, serving))
                            counts.update(shown.status for shown in serving)
                around = wanted.form.applications("-1", _statuses(counts))
                body = await self._joined(wanted.form, found, around)
                return await self._packed(body) if wanted.gzip else body

    async def _serving(self, application: Application, vip: str, *, secure: bool) -> list[Shown]:
        found = []
        for shown in application.instances.values():
            if vip in _vips(shown)[secure]:
                found.append(shown)
            if self._pace.due:
                await self._pace.pause()
        return found

    async def _joined(
        self, form: Form, parts: Iterable[Part], around: tuple[bytes, bytes]
    ) -> bytearray:
        """Assembles a list, yielding to the event loop periodically."""
        body = bytearray(around[0])
        between = b""
        for name, members in parts:
            start, end = form.application(name)
            body += between + start
            between = b""
            for member in members:
                body += between
                body += member.text(form)
                between = form.between
                if self._pace.due:
                    await self._pace.pause()
            body += end
            between = form.between
        body += around[1]
        return body

    async def _packed(self, body: Body) -> bytes:
        if len(body) <= limits.INLINE_BYTES_MAX:
            return packed(body)
        return await self._pace.in_thread(lambda: packed(body))


def _statuses(counts: Counter[str]) -> str:
    """Formats the instance counts by status (`apps__hashcode`), which clients compare with their
    own."""
    return "".join(f"{status}_{count}_" for status, count in sorted(counts.items()) if count)


def _all(applications: Iterable[Application]) -> Iterable[Part]:
    return [(each.name, each.instances.values()) for each in applications]


def _changed(
    state: State, readable: Iterable[Application], rights: Rights | None
) -> Iterable[Part]:
    """Returns the entries of a delta. If the change log is incomplete, includes every current
    instance."""
    changed: dict[str, list[Shown | Change]] = {}
    if not state.is_complete:
        for application in readable:
            changed.setdefault(application.name, []).extend(application.instances.values())
    for change in state.changes:
        if (change.gone or state.is_complete) and may_read(rights, change.shown.entry.name.of):
            changed.setdefault(change.shown.app, []).append(change)
    return changed.items()


def _vips(shown: Shown) -> tuple[frozenset[str], frozenset[str]]:
    """Returns an instance's VIP addresses and secure VIP addresses. Each field is a comma-separated
    list."""
    if shown.vips is None:
        record = to_eureka(shown.entry.known)
        plain, secure = (
            frozenset(each.strip() for each in record[name].lower().split(","))
            for name in ("vipAddress", "secureVipAddress")
        )
        shown.vips = plain, secure
    return shown.vips


# ---- throttling ----------------------------------------------------------------------------------


T = TypeVar("T")


class Pace(Turn):
    """Throttles list building. Call `await rest()`, then work inside `with pace:`, regularly
    running `if pace.due: await pace.pause()`.

    Only CPU time is counted, so a busy host does not lengthen the delays.
    """

    def __init__(self) -> None:
        super().__init__()
        self._cpu_s = 0.0
        self._rest_until = 0.0

    async def rest(self) -> None:
        """Waits until more work is allowed."""
        pause_s = self._rest_until - perf_counter()
        if pause_s > 0:
            await asyncio.sleep(pause_s)

    def __enter__(self) -> None:
        self.begin()
        self._cpu_s = thread_time()

    def __exit__(self, *_: object) -> None:
        self._count(thread_time() - self._cpu_s)

    def _count(self, cpu_s: float) -> None:
        now = perf_counter()
        # Idle time earns a limited amount of credit.
        until = max(self._rest_until, now - limits.REST_MAX_S) + limits.REST_TIMES * cpu_s
        self._rest_until = min(until, now + limits.REST_MAX_S)

    async def pause(self) -> None:
        """Yields to the event loop. Time used by other tasks is not counted."""
        self.__exit__()
        await super().pause()
        self.__enter__()

    async def in_thread(self, work: Callable[[], T]) -> T:
        """Runs `work` in a thread and counts its CPU time."""

        def timed() -> tuple[T, float]:
            began_s = thread_time()
            return work(), thread_time() - began_s

        self.__exit__()
        done, cpu_s = await asyncio.to_thread(timed)
        self._count(cpu_s)
        self.__enter__()
        return done
