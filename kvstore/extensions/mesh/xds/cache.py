"""Cache of generated xDS resources. Equivalent clients share entries, so each resource is built
once.

A change to services or mesh configuration marks the affected entries stale. They are rebuilt, and
their subscribers are notified if the result differs.

1. An entry is built only while it has subscribers, which are notified of every new version.
2. Changed endpoints have the highest priority, followed by new endpoints and widely shared entries.
   This matters after a member fails, when thousands of clients may request resources that no other
   client needs.
3. Work is done in steps of at most a millisecond. The caller of `work` decides how many to run.
4. If an entry's inputs change during a multi-step build, it is built again.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Container, Generator, Iterable
from itertools import chain
from typing import Final, NamedTuple, Protocol

from kvstore.extensions.mesh.envoy.names import INBOUND
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.resources import (
    ANY_HOST,
    BuildResult,
    Reference,
    ResourceType,
    Workload,
)
from kvstore.extensions.mesh.xds.ack_state import ABSENT
from kvstore.model.fields import ServiceName

_LOG = logging.getLogger(__name__)
_UNBUILT: Final = BuildResult(None)
type Steps = Generator[None, None, BuildResult]


class ResourceBuilder(Protocol):
    """Builds resources. Implemented by `kvstore.extensions.mesh.envoy.translation.Translation`."""

    def steps(self, kind: ResourceType, name: str, client: XdsClient) -> Steps:
        """Builds one resource incrementally, because some are slow. Endpoints take a single
        step."""

    def sharing(self, kind: ResourceType, name: str, client: XdsClient) -> XdsClient:
        """Returns the client with all attributes removed that do not affect this resource."""


class CacheSubscriber(Protocol):
    """A subscriber to cache entries: a client's stream."""

    def on_update(self, entry: CacheEntry) -> None:
        """Called when an entry is first built or has a new version."""

    def resubscribe(self, only: Collection[Reference] | None = None) -> None:
        """Resubscribes, because the sharing of entries between clients may have changed."""


class CacheEntry:
    """One resource, as seen by a group of equivalent clients."""

    __slots__ = (
        "client",
        "encoded",
        "is_built",
        "is_stale",
        "reference",
        "refers_to",
        "result",
        "size_bytes",
        "subscribers",
        "version",
    )

    def __init__(self, reference: Reference, client: XdsClient) -> None:
        self.reference = reference
        self.client = client
        self.result = _UNBUILT
        self.version = ABSENT
        """ABSENT if the resource does not exist."""
        self.refers_to: tuple[Reference, ...] = ()
        """The other resources that this one depends on."""
        self.is_built = False
        """Whether the entry has been built at least once and can be sent."""
        self.is_stale = True
        """Whether the entry must be built or rebuilt."""
        self.size_bytes = 0
        self.encoded: dict[bool, bytes] = {}
        """The encoded response field, for each protocol variant. Not cached for an entry with a
        single subscriber, which is rarely sent twice."""
        self.subscribers: dict[CacheSubscriber, None] = {}

    def set_result(self, result: BuildResult) -> None:
        """Stores a build result."""
        self.is_built = True
        self.result, self.refers_to = result, result.refers_to
        resource = result.resource
        self.version = resource.version if resource else ABSENT
        self.size_bytes = len(resource.body) if resource else 0
        self.encoded.clear()

    def copy(self) -> CacheEntry:
        """Returns a frozen copy, for a client that is unsubscribing from the entry."""
        copy = CacheEntry(self.reference, self.client)
        copy.set_result(self.result)
        return copy


class _Build(NamedTuple):
    """A build in progress."""

    entry: CacheEntry
    steps: Steps
    changed: set[ServiceName]
    """Services that have changed since the build started."""


class ResourceCache:
    """All cache entries of one member."""

    def __init__(self) -> None:
        self._builder: ResourceBuilder | None = None
        self._services: Container[ServiceName] = ()
        self._known_services: set[ServiceName] = set()
        self._entries: dict[tuple[Reference, XdsClient], CacheEntry] = {}
        self._by_service: dict[ServiceName, dict[CacheEntry, None]] = {}
        self._with_endpoints: dict[ServiceName, dict[CacheEntry, None]] = {}
        """The entries of `_by_service` that contain addresses and statuses. There are few of them,
        whereas each client may have its own clusters and listeners."""
        self._by_namespace: dict[str, dict[CacheEntry, None]] = {}
        self._by_names: dict[CacheEntry, None] = {}
        self._authz_entries: dict[CacheEntry, None] = {}
        """Entries affected by authorization policies: inbound resources and all gateway
        resources."""
        self._by_routes: dict[str, dict[CacheEntry, None]] = {}
        self._by_rules: dict[str, dict[CacheEntry, None]] = {}
        self._by_workload: dict[Workload, dict[CacheEntry, None]] = {}
        self.unbuilt: dict[CacheEntry, None] = {}
        """Entries that were never built, so their dependencies are unknown."""
        self._failed: dict[CacheEntry, None] = {}
        """Entries whose last build raised an exception, so their dependencies are unknown."""
        self._urgent: deque[CacheEntry] = deque()
        self._priority: deque[CacheEntry] = deque()
        """New endpoints and entries with several subscribers."""
        self._others: deque[CacheEntry] = deque()
        self._listeners: deque[CacheEntry] = deque()
        """Listeners to rebuild. They come last because they are numerous (each client has its own
        addresses) and rarely change."""
        self._builds: deque[_Build] = deque()
        self._continue_build = False
        """Whether the next step continues a build in progress instead of starting a new one."""
        self._notifications: deque[tuple[CacheSubscriber, CacheEntry]] = deque()
        self._unused: deque[CacheEntry] = deque()
        """Entries to evict. They never get a subscriber again."""

    def __len__(self) -> int:
        return len(self._entries)

    # ---- subscriptions -------------------------------------------------------------------------

    def shared(self, reference: Reference, client: XdsClient) -> XdsClient:
        """Returns the client with all attributes removed that do not affect this resource."""
        return (
            client
            if self._builder is None
            else self._builder.sharing(reference.type, reference.name, client)
        )

    def subscribe(
        self, reference: Reference, client: XdsClient, subscriber: CacheSubscriber
    ) -> CacheEntry:
        """Subscribes to the entry for a client returned by `shared`, and returns the entry."""
        entry = self._entries.get((reference, client))
        if entry is None or not entry.subscribers:
            entry = self._entries[reference, client] = CacheEntry(reference, client)
            if reference.name.startswith(INBOUND) or client.gateway:
                self._authz_entries[entry] = None
            self.unbuilt[entry] = None
            self._queue(entry)
        entry.subscribers[subscriber] = None
        return entry

    def unsubscribe(self, entry: CacheEntry, subscriber: CacheSubscriber) -> None:
        """Unsubscribes from an entry, which `work` evicts if it has no subscribers left."""
        entry.subscribers.pop(subscriber, None)
        if not entry.subscribers:
            self._unused.append(entry)

    def _evict(self, entry: CacheEntry) -> None:
        if self._entries.get((entry.reference, entry.client)) is entry:
            del self._entries[entry.reference, entry.client]
        for table in (self._authz_entries, self.unbuilt, self._failed):
            table.pop(entry, None)
        self._index(entry, entry.result, _UNBUILT)

    def dependents(self, service: ServiceName) -> Iterable[CacheEntry]:
        """Returns the entries that depend on a service's instances."""
        of_namespace = self._by_namespace.get(service.namespace, {})
        return (*self._by_service.get(service, ()), *of_namespace)

    def with_endpoints(self, service: ServiceName) -> Iterable[CacheEntry]:
        """Returns the entries that contain the addresses and statuses of a service's instances."""
        of_namespace = self._by_namespace.get(service.namespace, {})
        return (*self._with_endpoints.get(service, ()), *of_namespace)

    def has_dependents(self, service: ServiceName) -> bool:
        """Returns whether any entry depends on a service's instances."""
        return service in self._by_service or service.namespace in self._by_namespace

    def config_dependents(
        self, routes: Collection[str], rules: Collection[str], *, access: bool = False
    ) -> dict[CacheEntry, None]:
        """Returns the entries that depend on the VirtualServices or DestinationRules of these
        hosts, which may be wildcards.

        If `access` is true, also returns the entries that depend on authorization policies.
        """
        affected = dict(self._authz_entries) if access else {}
        for hosts, by_host in ((routes, self._by_routes), (rules, self._by_rules)):
            # Thousands of patterns may change at once, so look up each name's suffixes.
            suffixes = {each[1:] for each in hosts if each.startswith(ANY_HOST)}
            lengths = set(map(len, suffixes))
            for name, entries in by_host.items() if hosts else ():
                if (
                    name in hosts
                    or name.startswith(ANY_HOST)
                    or any(name[len(name) - it :] in suffixes for it in lengths if it < len(name))
                ):
                    affected |= entries
        return affected

    def workload_dependents(self, test: Callable[[Workload], bool]) -> dict[CacheEntry, None]:
        """Returns the entries that depend on the PeerAuthentications of the matching workloads."""
        matching = [entries for workload, entries in self._by_workload.items() if test(workload)]
        return dict.fromkeys(chain.from_iterable(matching))

    # ---- changes -------------------------------------------------------------------------------

    def update_builder(self, builder: ResourceBuilder, stale: Iterable[CacheEntry]) -> None:
        """Switches to a new builder after a configuration change that affects only the `stale`
        entries."""
        self._builder = builder
        build, self._builds = self._builds, deque()
        for entry in (*stale, *self._failed, *(each.entry for each in build)):
            self._invalidate(entry)

    def reset_builder(self, builder: ResourceBuilder, services: Collection[ServiceName]) -> None:
        """Switches to a new builder and invalidates all entries. `services` is a live view of all
        services."""
        self._builder = builder
        self._services = services
        self._known_services = set(services)
        self._builds.clear()
        for entry in self._entries.values():
            self._invalidate(entry)

    def services_changed(
        self, names: Iterable[ServiceName], outlines: Container[ServiceName]
    ) -> None:
        """Invalidates the entries that depend on these services' instances.

        `outlines` holds the services whose change affects more than their endpoints.
        """
        affected: dict[CacheEntry, None] = {}
        for name in names:
            for build in self._builds:
                build.changed.add(name)
            affected |= (self._by_service if name in outlines else self._with_endpoints).get(
                name, {}
            )
            affected |= self._by_namespace.get(name.namespace, {})
            if (name in self._services) is not (name in self._known_services):
                self._known_services ^= {name}
                affected |= self._by_names
        for entry in affected:
            self._invalidate(entry)

    def _invalidate(self, entry: CacheEntry) -> None:
        if not entry.is_stale:
            entry.is_stale = True
            self._queue(entry)

    def _queue(self, entry: CacheEntry) -> None:
        if entry.is_built and entry.reference.type is ResourceType.ENDPOINTS:
            self._urgent.append(entry)
        elif entry.reference.type is ResourceType.ENDPOINTS or len(entry.subscribers) > 1:
            self._priority.append(entry)
        elif entry.is_built and entry.reference.type is ResourceType.LISTENER:
            self._listeners.append(entry)
        else:
            self._others.append(entry)

    # ---- work ----------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether all entries are built and all subscribers notified."""
        return not (
            self._notifications
            or self._urgent
            or self._priority
            or self._others
            or self._listeners
            or self._builds
            or self._unused
        )

    @property
    def is_urgent(self) -> bool:
        """Whether high-priority work is pending: notifications, endpoints or shared entries."""
        return bool(self._notifications or self._urgent or self._priority)

    def is_current(self, entry: CacheEntry) -> bool:
        """Returns whether an entry reflects all changes so far."""
        return not entry.is_stale and all(each.entry is not entry for each in self._builds)

    def notify(self, limit: int) -> int:
        """Delivers up to `limit` pending notifications and returns their number."""
        count = min(limit, len(self._notifications))
        for _ in range(count):
            subscriber, entry = self._notifications.popleft()
            if subscriber in entry.subscribers:
                subscriber.on_update(entry)
        return count

    def work(self) -> bool:
        """Runs one step. Returns whether it notified a subscriber, which causes further work."""
        if self.notify(1):
            return True
        if self._unused and not self._urgent:
            self._evict(self._unused.popleft())
        if self._builder is None:
            return False
        queue = self._urgent or self._priority or self._others or self._listeners
        if queue and (self._urgent or not (self._builds and self._continue_build)):
            self._continue_build = True
            self._start_build(self._builder, queue.popleft())
        elif self._builds:
            self._continue_build = False
            self._step(self._builds.popleft())
        return False

    def _start_build(self, builder: ResourceBuilder, entry: CacheEntry) -> None:
        if any(each.entry is entry for each in self._builds):
            self._others.append(entry)  # rebuild it after the current build finishes
        elif entry.is_stale and entry.subscribers:
            entry.is_stale = False
            steps = builder.steps(entry.reference.type, entry.reference.name, entry.client)
            self._step(_Build(entry, steps, set()))

    def _step(self, build: _Build) -> None:
        """Runs one step of a build. Urgent entries need only one."""
        result = build.entry.result
        self._failed.pop(build.entry, None)
        try:
            next(build.steps)
        except StopIteration as end:
            result = end.value
        except Exception:
            # Clients keep their current version.
            _LOG.exception(
                "cannot build xDS resource %s; please report this as a bug",
                build.entry.reference.name,
            )
            if build.entry.subscribers:
                self._failed[build.entry] = None
        else:
            self._builds.append(build)
            return
        if build.entry.subscribers:
            self._finish(build, result)

    def _finish(self, build: _Build, result: BuildResult) -> None:
        entry, changed = build.entry, build.changed
        before, was_built = entry.result, entry.is_built
        self._index(entry, before, result)
        self.unbuilt.pop(entry, None)
        if (before.resource, before.refers_to) == (result.resource, result.refers_to) and was_built:
            entry.result = result
        else:
            entry.set_result(result)
            self._notifications.extend((subscriber, entry) for subscriber in entry.subscribers)
        # Changes during the build may affect dependencies that were not indexed yet.
        old, new = before.basis, result.basis
        has_names = bool(changed) and new.names and not old.names
        if has_names or any(new.has(each) and not old.has(each) for each in changed):
            self._invalidate(entry)

    def _index(self, entry: CacheEntry, before: BuildResult, after: BuildResult) -> None:
        """Updates the dependency indexes that decide which changes invalidate the entry."""
        old, new = before.basis, after.basis
        if old == new and _has_endpoints(entry, before) is _has_endpoints(entry, after):
            return
        _move(entry, self._by_service, old.services, new.services)
        old_services = old.services if _has_endpoints(entry, before) else frozenset()
        new_services = new.services if _has_endpoints(entry, after) else frozenset()
        _move(entry, self._with_endpoints, old_services, new_services)
        _move(entry, self._by_namespace, old.namespaces, new.namespaces)
        _move(entry, self._by_routes, old.routes, new.routes)
        _move(entry, self._by_rules, old.rules, new.rules)
        _move(entry, self._by_workload, old.workloads, new.workloads)
        self._by_names.pop(entry, None)
        if new.names:
            self._by_names[entry] = None


def _has_endpoints(entry: CacheEntry, result: BuildResult) -> bool:
    """Returns whether a result contains addresses and statuses. For a service with host names,
    clusters and proxyless listeners do too."""
    return entry.reference.type is ResourceType.ENDPOINTS or result.basis.endpoints


def _move[Key](
    entry: CacheEntry,
    index: dict[Key, dict[CacheEntry, None]],
    old: frozenset[Key],
    new: frozenset[Key],
) -> None:
    for key in old - new:
        entries = index[key]
        del entries[entry]
        if not entries:
            del index[key]
    for key in new - old:
        index.setdefault(key, {})[entry] = None
