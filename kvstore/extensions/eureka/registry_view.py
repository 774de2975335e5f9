"""Immutable snapshots of the registry, with recent changes, for Eureka clients.

    catalog ─changed names─► `ChangeTracker` ─► `RegistrySnapshot` (immutable) ─► lists

Clients hold the full list, apply deltas and count instances by status. If their counts differ from
the server's, they all refetch the full list at the same time. To avoid that:

1. The counts, list and changes in a response come from one snapshot, and snapshots only advance.
2. A change stays in the delta for `WINDOW_S`, with the instance's latest state. A client that polls
   more often misses nothing.
3. Changes from before this member started, and those dropped on overflow, are unknown. The delta
   then contains the full list, so only a client that holds extra instances sees a mismatch and
   refetches.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.api.registry import RegistryApi
from kvstore.extensions.eureka.formats import OutputFormat
from kvstore.extensions.eureka.model import app_of, eureka_status, to_eureka, vips_of
from kvstore.extensions.eureka.vip_permissions import VipPermissions, claimed_services
from kvstore.frontends.http.time_slicing import TimeSlice
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.model.instances import Instance
from kvstore.model.routability import StandbyRule
from kvstore.registry.catalog_entries import CatalogEntry, Delta
from kvstore.registry.selection import HEALTHY
from kvstore.store.statemachine.auth.state import AuthState

WINDOW_S: Final = 180.0
"""How long a change stays in the delta. Clients poll every 30 s."""
CHANGES_MAX: Final = 10_000
"""Maximum number of changes in a delta. Beyond that, the delta contains the full list."""


def _status(instance: Instance, rule: StandbyRule | None) -> str:
    """Eureka has no weights, so only a status keeps clients away from an instance on standby."""
    if rule is not None and instance.routable and rule.excludes(instance):
        return "DOWN" if instance.stale else "OUT_OF_SERVICE"
    return eureka_status(instance.status)


class ListedInstance:
    """An instance as it appears in lists or, if `removed`, in deltas. Its serialized form is
    cached."""

    __slots__ = ("_serialized", "app", "entry", "instance", "removed", "status")

    def __init__(
        self,
        entry: CatalogEntry,
        rule: StandbyRule | None = None,
        vips: VipPermissions | None = None,
        *,
        removed: bool = False,
    ) -> None:
        self.entry = entry
        self.instance = vips.permitted(entry.valid_instance) if vips else entry.valid_instance
        self.removed = removed
        self.app = app_of(entry.valid_instance)
        self.status = _status(entry.valid_instance, rule)
        self._serialized: dict[OutputFormat, bytes] = {}

    def text(self, output_format: OutputFormat) -> bytes:
        """Returns the serialized record."""
        text = self._serialized.get(output_format)
        if text is None:
            record = {**to_eureka(self.instance), "status": self.status}
            if self.removed:
                record["actionType"] = "DELETED"
            text = self._serialized[output_format] = output_format.instance(record)
        return text

    def index_keys(self) -> list[IndexKey]:
        claims = map(_Claim, claimed_services(self.entry.valid_instance))
        return [self.entry.name.of, *vips_of(self.instance), *claims]


class InstanceChange(NamedTuple):
    """The most recent change to an instance."""

    listed: ListedInstance
    at: float


class Application:
    """The instances of a service that were registered under the same application name."""

    __slots__ = ("instances", "name", "service", "statuses")

    def __init__(
        self, service: ServiceName, name: str, instances: Mapping[InstanceName, ListedInstance]
    ) -> None:
        self.service = service
        self.name = name
        self.instances = dict(instances)
        self.statuses = Counter(listed.status for listed in self.instances.values())

    def put(self, listed: ListedInstance) -> None:
        """Adds an instance. Allowed only until the application is published in a snapshot."""
        self.remove(listed.entry.name)
        self.instances[listed.entry.name] = listed
        self.statuses[listed.status] += 1

    def remove(self, name: InstanceName) -> None:
        """Removes an instance. Allowed only until the application is published in a snapshot."""
        before = self.instances.pop(name, None)
        if before is not None:
            self.statuses[before.status] -= 1


class _Claim(NamedTuple):
    """The index key of the instances with a VIP address that could name another service."""

    service: str


_Key = tuple[ServiceName, str]
IndexKey = ServiceName | tuple[bool, str] | _Claim
"""A service, a VIP address as in `vips_of`, or a claim."""


class RegistrySnapshot(NamedTuple):
    """A snapshot of the registry at one revision."""

    revision: int
    applications: Mapping[_Key, Application]
    changes: Sequence[InstanceChange]
    """Recent changes, oldest first."""
    is_complete: bool
    """Whether `changes` covers the whole of the last `WINDOW_S`."""
    expires_at: float
    """When the snapshot must be rebuilt to expire old changes, even if nothing else changes."""
    change_count: int
    """The tracker's change counter when the snapshot was taken."""
    modified: Collection[_Key] = ()
    """The applications that differ from the previous snapshot."""


EMPTY: Final = RegistrySnapshot(
    0, MappingProxyType({}), (), is_complete=False, expires_at=0.0, change_count=-1
)


class ChangeTracker:
    """Records the names of changed instances, and processes them when a client requests a list.

    It follows the catalog from the first request on, and stops when many changes find no reader.
    """

    def __init__(self, registry: RegistryApi, auth: AuthState, clock: Callable[[], float]) -> None:
        self._registry = registry
        self._auth = auth
        self._vips = VipPermissions(registry, auth)
        self._clock = clock
        self.change_count = 0
        """Incremented on every relevant catalog change."""
        self._is_reading = False
        self._pending: dict[InstanceName, CatalogEntry | None] = {}
        """Instances to process, with the last entry of those that were removed. A client that fails
        over from another member may hold an instance that this member never listed."""
        self._index: dict[IndexKey, dict[InstanceName, ListedInstance]] = {}
        self._unscanned: list[ServiceName] = []
        """Services whose listed instances may have been removed while the indexer was stopped."""
        self._rules: dict[ServiceName, StandbyRule] = {}
        """The standby rules of the services that have instances on standby."""
        self._touched: set[ServiceName] = set()
        """Services whose rule may have changed."""
        self._applications: dict[_Key, Application] = {}
        self._unpublished: set[_Key] = set()
        """Applications not yet published in a snapshot, which may still be modified."""
        self._changes: OrderedDict[tuple[InstanceName, str], InstanceChange] = OrderedDict()
        self._complete_since = 0.0
        """The change log is complete from this time on."""
        self._indexer = registry.follow("eureka", self._apply, on_gap=self._mark_incomplete)

    def close(self) -> None:
        """Stops following the catalog."""
        self._indexer.stop()

    def update_permissions(self, auth: AuthState) -> None:
        """Makes the next snapshot check the VIP addresses against these users and roles."""
        self._auth = auth
        self.change_count += 1

    def find(self, key: IndexKey) -> list[ListedInstance]:
        """Returns the instances of a service or VIP address, as of the last snapshot or later."""
        return list(self._index.get(key, {}).values())

    def _apply(self, deltas: Sequence[Delta]) -> None:
        ours = [delta for delta in deltas if delta.name.namespace == DEFAULT_NAMESPACE]
        if not ours:
            return
        self.change_count += 1
        for delta in ours:
            self._pending[delta.name] = delta.before if delta.after is None else None
        if len(self._pending) > CHANGES_MAX and not self._is_reading:
            self._indexer.stop()  # A list may never be requested again.
            self._pending.clear()

    def _mark_incomplete(self) -> None:
        self._complete_since = self._clock()
        self.change_count += 1

    def _has_work(self) -> bool:
        is_current = self._indexer.ready and self._vips.auth is self._auth
        return not is_current or bool(self._unscanned or self._pending or self._touched)

    async def _process_changes(self, time_slice: TimeSlice, now: float) -> None:
        if not self._indexer.is_running:
            self._unscanned = list(dict.fromkeys(service for service, _ in self._applications))
            self._indexer.start()
        while self._has_work():
            await self._indexer.wait_ready()
            if self._vips.auth is not self._auth:
                self._vips = VipPermissions(self._registry, self._auth)
                for claim in [key for key in self._index if isinstance(key, _Claim)]:
                    self._queue_claimants(claim)
            if self._unscanned:
                self._queue(self._unscanned.pop())
            while self._pending:
                self._process(*self._pending.popitem(), now)
                if time_slice.expired:
                    await time_slice.yield_to_loop()
            while self._touched:
                service = self._touched.pop()
                if service not in self._index:
                    self._vips.forget(service)
                self._update_rule(service)
                self._queue_claimants(_Claim(service.service))
                if time_slice.expired:
                    await time_slice.yield_to_loop()

    async def snapshot(self, time_slice: TimeSlice) -> RegistrySnapshot:
        """Returns an up-to-date snapshot. Not safe for concurrent calls. If canceled, the next call
        resumes the work."""
        now = self._clock()
        self._is_reading = True
        try:
            await self._process_changes(time_slice, now)
        finally:
            self._is_reading = False
        self._prune(now)
        modified, self._unpublished = self._unpublished, set()
        is_complete = now - self._complete_since >= WINDOW_S
        never_expires = is_complete and not self._changes
        return RegistrySnapshot(
            self._registry.revision,
            dict(self._applications),
            list(self._changes.values()),
            is_complete,
            float("inf") if never_expires else now + WINDOW_S / 4,
            self.change_count,
            modified,
        )

    def _update_rule(self, service: ServiceName) -> None:
        """Recomputes a service's standby rule, and queues its instances if the rule has changed."""
        found = self._registry.services.get(service)
        rule = HEALTHY.standby_rule(found.instances() if found is not None else ())
        if rule != self._rules.pop(service, StandbyRule()):
            self._queue(service)
        if any(rule):
            self._rules[service] = rule

    def _queue(self, service: ServiceName) -> None:
        """Queues a service's listed and current instances."""
        found = self._registry.services.get(service)
        if service.namespace == DEFAULT_NAMESPACE:
            current = [entry.name for entry in found.entries.values()] if found else []
            for name in (*self._index.get(service, ()), *current):
                self._pending.setdefault(name, None)

    def _queue_claimants(self, claim: _Claim) -> None:
        for name in self._index.get(claim, ()):
            self._pending.setdefault(name, None)

    def _process(self, name: InstanceName, removed: CatalogEntry | None, now: float) -> None:
        """Updates the listed state of an instance from the catalog."""
        entry = self._registry.entry(name)
        before = self._index.get(name.of, {}).get(name)
        rule = self._rules.get(name.of)
        after = None
        if entry is not None and entry.instance is not None:
            after = ListedInstance(entry, rule, self._vips)
        if before is None or after is None or before.entry is not entry:
            self._touched.add(name.of)
        elif (before.status, before.instance) == (after.status, after.instance):
            return
        self._reindex(name, before, after)
        if before is not None and (after is None or after.app != before.app):
            self._application(before).remove(name)
            self._record(ListedInstance(before.entry, removed=True), now)
        if after is not None:
            self._application(after).put(after)
            self._record(after, now)
        elif before is None and removed is not None and removed.instance is not None:
            self._record(ListedInstance(removed, removed=True), now)

    def _reindex(
        self, name: InstanceName, before: ListedInstance | None, after: ListedInstance | None
    ) -> None:
        if before is not None:
            for key in before.index_keys():
                del self._index[key][name]
                if not self._index[key]:
                    del self._index[key]
        if after is not None:
            for key in after.index_keys():
                self._index.setdefault(key, {})[name] = after

    def _application(self, listed: ListedInstance) -> Application:
        """Returns a mutable version of the instance's application (copy on write)."""
        key = listed.entry.name.of, listed.app
        found = self._applications.get(key)
        if found is None or key not in self._unpublished:
            found = Application(*key, found.instances if found is not None else {})
            self._applications[key] = found
            self._unpublished.add(key)
        return found

    def _record(self, listed: ListedInstance, now: float) -> None:
        key = listed.entry.name, listed.app
        self._changes.pop(key, None)
        self._changes[key] = InstanceChange(listed, now)
        if len(self._changes) > CHANGES_MAX:
            dropped = self._changes.popitem(last=False)[1]
            self._complete_since = max(self._complete_since, dropped.at)

    def _prune(self, now: float) -> None:
        """Drops expired changes and empty applications."""
        while self._changes and next(iter(self._changes.values())).at < now - WINDOW_S:
            self._changes.popitem(last=False)
        for application in self._unpublished:
            if not self._applications[application].instances:
                del self._applications[application]
