"""Builds and caches the application lists that Eureka clients fetch.

A list reflects every change applied before the request. It is assembled in time slices from cached
per-instance fragments, compressed in a thread if it is large, and stored in the shared response
cache.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from itertools import batched
from time import perf_counter, thread_time
from typing import Final, NamedTuple

from kvstore.api.registry import RegistryApi
from kvstore.base.bounded_cache import BoundedCache
from kvstore.extensions.eureka.formats import OutputFormat
from kvstore.extensions.eureka.model import hash_code, service_of
from kvstore.extensions.eureka.registry_view import (
    EMPTY,
    Application,
    ChangeTracker,
    ListedInstance,
    RegistrySnapshot,
)
from kvstore.frontends.http.api_base import gzip_body
from kvstore.frontends.http.time_slicing import TimeSlice, time_sliced
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.registry.authorization import may_read
from kvstore.registry.response_cache import CacheSection
from kvstore.store.statemachine.auth.permissions import UserPermissions

THROTTLE_FACTOR: Final = 19
THROTTLE_MAX_S: Final = 1.0
"""Building lists is limited to a twentieth of the time, so the delay is 19 times the work. A
rebuild waits at most one second, and not at all after a second without work."""
CACHED_LISTS_MAX: Final = 4
"""Maximum number of lists that are kept although they are too large for the shared cache."""
COUNT_UPDATES_MAX: Final = 1_000
"""Maximum number of users whose status counts are kept, and of updates to those per snapshot."""

INLINE_BYTES_MAX: Final = 32 * 1024
"""Larger responses are compressed in a thread."""
CHUNK_BYTES: Final = 256 * 1024
"""Larger lists are not copied for the HTTP server's cache."""
READY_WAIT_S: Final = 3.0
"""How long a request waits for a starting member to load the registry."""
_BATCH_INSTANCES: Final = 16
"""The instances that are added to a list between two looks at the clock."""


Body = bytes | bytearray
Part = tuple[str, Iterable[ListedInstance]]
"""An application's name and its entries in a list."""
_SNAPSHOT: Final = "eureka snapshot"
"""The cache dependency of the lists that are built from the current snapshot."""


class ListVariant(NamedTuple):
    """The variant of a list that a client requests."""

    output_format: OutputFormat
    gzip: bool
    permissions: UserPermissions | None
    """The client's permissions; None means unrestricted. Clients of the same user share one
    object."""


class ListBody(NamedTuple):
    """A list in the client's format and encoding."""

    data: Body
    is_current: Callable[[], bool]
    """Returns whether the same request would still get `data`."""


class ListCache:
    """Builds one member's lists, and caches them."""

    def __init__(
        self, registry: RegistryApi, tracker: ChangeTracker, clock: Callable[[], float]
    ) -> None:
        self._registry = registry
        self._tracker = tracker
        self._clock = clock
        self._throttle = Throttle()
        self._lock = asyncio.Lock()
        self._state = EMPTY
        self._counts: dict[UserPermissions | None, Counter[str]] = {}
        """The snapshot's instances that each user may read, counted by status."""
        self._responses = registry.responses
        self._cache: CacheSection[Body] = registry.responses.section("eureka")
        self._oversized: BoundedCache[tuple[str, ListVariant], Body] = BoundedCache(
            CACHED_LISTS_MAX
        )
        """The snapshot's lists that the cache rejected. Otherwise every request would build one and
        hold its own copy while sending it."""

    async def begin(self) -> None:
        """Takes the initial snapshot at startup, so that later changes can be served as deltas."""
        await self._registry.wait_ready()
        await self.newest()

    async def newest(self) -> RegistrySnapshot:
        """Returns the current snapshot. Raises TimeoutError if the catalog does not load in
        time."""
        if not self._registry.ready:
            async with asyncio.timeout(READY_WAIT_S):
                await self._registry.wait_ready()
        change_count = self._tracker.change_count
        if not self._is_as_of(change_count):
            async with self._lock:
                # Another request may have taken a snapshot while this one waited for the lock.
                if not self._is_as_of(change_count):
                    await self._throttle.rest()
                    with self._throttle:
                        self._advance(await self._tracker.snapshot(self._throttle))
                    self._responses.invalidate(_SNAPSHOT)
                    self._oversized.clear()
        return self._state

    def _is_as_of(self, change_count: int) -> bool:
        return self._state.change_count >= change_count and self._clock() < self._state.expires_at

    def _advance(self, state: RegistrySnapshot) -> None:
        """Replaces the snapshot, and updates the status counts."""
        if len(self._counts) * len(state.modified) > COUNT_UPDATES_MAX:
            self._counts.clear()
        for permissions, counts in self._counts.items():
            for key in state.modified:
                if may_read(permissions, key[0]):
                    if before := self._state.applications.get(key):
                        counts.subtract(before.statuses)
                    if after := state.applications.get(key):
                        counts.update(after.statuses)
        self._state = state

    async def applications(self, variant: ListVariant, *, is_delta: bool) -> ListBody:
        """Returns all applications or only the recent changes, and the status counts of all
        instances."""
        name = "delta" if is_delta else "apps"
        return await self._list(name, variant, lambda: self._build(variant, is_delta=is_delta))

    async def at_address(self, vip: str, variant: ListVariant, *, secure: bool) -> ListBody:
        """Returns the instances that serve a VIP address."""
        name = f"{'svips' if secure else 'vips'}/{vip.lower()}"
        return await self._list(name, variant, lambda: self._build_vip(vip, variant, secure=secure))

    async def _list(
        self, name: str, variant: ListVariant, build: Callable[[], Awaitable[Body]]
    ) -> ListBody:
        """Returns a list that may contain any application. `build` runs with the lock held."""
        await self.newest()
        key = name, variant
        body = self._cache.get(key) or self._oversized.get(key)
        if body is None:
            async with self._lock:
                # Another request may have built the list while this one waited for the lock.
                body = self._cache.get(key) or self._oversized.get(key)
                if body is None:
                    with self._throttle:
                        body = await self._encode(await build(), variant)
                    if not self._cache.put(key, body, len(body), (_SNAPSHOT,)):
                        self._oversized.put(key, body)
        is_cached = self._cache.validator(key, body)
        return ListBody(body, lambda: self._is_as_of(self._tracker.change_count) and is_cached())

    async def _build(self, variant: ListVariant, *, is_delta: bool) -> Body:
        permissions = variant.permissions
        parts: Iterable[Part]
        if is_delta:
            version, parts = str(self._state.revision), await self._changed(permissions)
        else:
            readable = [each async for each in self._readable(permissions)]
            version, parts = "1", ((each.name, each.instances.values()) for each in readable)
        statuses = hash_code(await self._count(permissions))
        envelope = variant.output_format.applications(version, statuses)
        return await self._assemble(variant.output_format, parts, envelope)

    async def _readable(self, permissions: UserPermissions | None) -> AsyncIterator[Application]:
        async for application in time_sliced(self._state.applications.values(), self._throttle):
            if may_read(permissions, application.service):
                yield application

    async def _count(self, permissions: UserPermissions | None) -> Counter[str]:
        counts = self._counts.get(permissions)
        if counts is None:
            counts = Counter()
            async for application in self._readable(permissions):
                counts.update(application.statuses)
            if len(self._counts) < COUNT_UPDATES_MAX:
                self._counts[permissions] = counts
        return counts

    async def _changed(self, permissions: UserPermissions | None) -> Iterable[Part]:
        """Returns the entries of a delta. If the change log is incomplete, includes every current
        instance."""
        state = self._state
        changed: dict[str, list[ListedInstance]] = {}
        if not state.is_complete:
            async for application in self._readable(permissions):
                changed.setdefault(application.name, []).extend(application.instances.values())
        async for listed, _ in time_sliced(state.changes, self._throttle):
            service = listed.entry.name.of
            if (listed.removed or state.is_complete) and may_read(permissions, service):
                changed.setdefault(listed.app, []).append(listed)
        return changed.items()

    async def application(self, name: str, variant: ListVariant) -> ListBody | None:
        """Returns all instances of an application, or None if there are none.

        The result stays cached while other services change, so it then needs no new snapshot.
        """
        service = ServiceName(DEFAULT_NAMESPACE, service_of(name))
        if not self._registry.ready:
            await self.newest()
        if service not in self._registry.services or not may_read(variant.permissions, service):
            return None

        async def build() -> tuple[Body, int]:
            body = await self._build_application(service, name, variant)
            return body, len(body)

        key = service, name.upper(), variant.output_format, variant.gzip
        body = await self._cache.load(key, (service,), build)
        return ListBody(body, self._cache.validator(key, body)) if body else None

    async def _build_application(
        self, service: ServiceName, name: str, variant: ListVariant
    ) -> Body:
        """Returns b"" if the service has no valid instance."""
        await self.newest()
        async with self._lock:
            instances = self._tracker.find(service)
            if not instances:
                return b""
            # Names that differ only in characters invalid in a DNS label map to the same service.
            names = {listed.app for listed in instances}
            display_name = names.pop() if len(names) == 1 else name.upper()
            with self._throttle:
                envelope = variant.output_format.application_envelope
                body = await self._assemble(
                    variant.output_format, [(display_name, instances)], envelope
                )
                return await self._encode(body, variant)

    async def _build_vip(self, vip: str, variant: ListVariant, *, secure: bool) -> Body:
        found: dict[str, list[ListedInstance]] = {}
        counts: Counter[str] = Counter()
        async for listed in time_sliced(self._tracker.find((secure, vip.lower())), self._throttle):
            if may_read(variant.permissions, listed.entry.name.of):
                found.setdefault(listed.app, []).append(listed)
                counts[listed.status] += 1
        envelope = variant.output_format.applications("-1", hash_code(counts))
        return await self._assemble(variant.output_format, found.items(), envelope)

    async def _assemble(
        self, output_format: OutputFormat, parts: Iterable[Part], envelope: tuple[bytes, bytes]
    ) -> Body:
        """Assembles a list, yielding to the event loop periodically."""
        body = bytearray(envelope[0])
        separator = b""
        for name, members in parts:
            start, end = output_format.application(name)
            body += separator + start
            separator = b""
            for batch in batched(members, _BATCH_INSTANCES, strict=False):
                body += separator
                body += output_format.separator.join([each.text(output_format) for each in batch])
                separator = output_format.separator
                if self._throttle.expired:
                    await self._throttle.yield_to_loop()
            body += end
            separator = output_format.separator
        body += envelope[1]
        # The server caches only `bytes`, but copying a large list would block the event loop.
        return bytes(body) if len(body) <= CHUNK_BYTES else body

    async def _encode(self, body: Body, variant: ListVariant) -> Body:
        if not variant.gzip:
            return body
        if len(body) <= INLINE_BYTES_MAX:
            return gzip_body(body)
        return await self._throttle.in_thread(lambda: gzip_body(body))


# ---- throttling ----------------------------------------------------------------------------------


class Throttle(TimeSlice):
    """Throttles list building. Call `await rest()`, then work inside a `with` block, and use it
    as the time slice.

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
        self.restart()
        self._cpu_s = thread_time()

    def __exit__(self, *_: object) -> None:
        self._count(thread_time() - self._cpu_s)

    def _count(self, cpu_s: float) -> None:
        now = perf_counter()
        # Idle time earns a limited amount of credit.
        until = max(self._rest_until, now - THROTTLE_MAX_S) + THROTTLE_FACTOR * cpu_s
        self._rest_until = min(until, now + THROTTLE_MAX_S)

    async def yield_to_loop(self) -> None:
        """Yields to the event loop. Time used by other tasks is not counted."""
        self.__exit__()
        await super().yield_to_loop()
        self.__enter__()

    async def in_thread[T](self, work: Callable[[], T]) -> T:
        """Runs `work` in a thread and counts its CPU time."""

        def timed() -> tuple[T, float]:
            began_s = thread_time()
            return work(), thread_time() - began_s

        self.__exit__()
        done, cpu_s = await asyncio.to_thread(timed)
        self._count(cpu_s)
        self.__enter__()
        return done
