"""The catalog: each member's in-memory view of all services, updated as entries are applied.

Invariants:

1. A change is in the catalog before this member responds to the client that requested it.
2. An instance's JSON is held as stored and parsed on first use. An invalid value is retained with
   its error, which is reported but affects nothing else.
3. A service's revision advances, and its subscribers are notified, only when its instances change.
   Rewriting the same value, or changing another service, has no effect.
4. Reads are served from local state, with or without a leader.
5. The tables that extensions declare (see `catalog_tables`) are at the same revision as the
   instances whenever a subscriber is notified.

If a commit changes too much of it, or a snapshot replaces the state, the catalog is reloaded in
time slices. Meanwhile the old content is served and newly applied changes are buffered. If those
are too many as well, the reload reads them from the history instead of starting again.
"""

from __future__ import annotations

import asyncio
import json
import logging
from bisect import bisect_left, insort
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.extension import declared
from kvstore.base.parsing.go_values import json_object
from kvstore.errors import STOPPED, EtcdError
from kvstore.model import names
from kvstore.model.fields import service_name
from kvstore.model.instances import Instance, Reason, ValidationError
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.registry.catalog_entries import (
    CatalogEntry,
    Delta,
    DeltaCallback,
    SelfPreservationRecord,
    Service,
    Subscription,
    recorded_reason,
)
from kvstore.registry.catalog_tables import KeyTable, TableCallback, TableSpec
from kvstore.registry.health.self_preservation import SelfPreservationSettings
from kvstore.registry.limits import REBUILD_RETRY_S, REBUILD_SLICE_INSTANCES
from kvstore.registry.response_cache import ANY_SERVICE, ANY_UNREPORTED, ResponseCache
from kvstore.registry.vacant_services import VacantServices
from kvstore.store.statemachine import DELETE, Change, Job, StateView
from kvstore.store.statemachine.limits import OBSERVED_CHANGES_MAX, SLICE_BYTES

if TYPE_CHECKING:
    from kvstore.store.member.member import Member

__all__ = ("Catalog", "CatalogEntry", "Delta", "SelfPreservationRecord", "Service", "Subscription")

_LOG = logging.getLogger(__name__)
_ROOT: Final = b"/kvstore/"
_PREFIXES: Final = (
    *(names.SERVICES_PREFIX, names.SETTINGS_PREFIX, names.SELF_PRESERVATION_PREFIX),
    names.CHECKERS_PREFIX,
    names.NAMESPACES_PREFIX,
)
_ROOT_END: Final = b"/kvstore0"
_NO_TABLE: Final = KeyTable(TableSpec(b""))


class Catalog:
    """All services in the cluster, as of this member's applied state."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._specs: list[TableSpec] = [spec for each in declared("tables") for spec in each]
        self._prefixes = (*_PREFIXES, *(spec.prefix for spec in self._specs))
        self._content = _Content(self._specs)
        self._loading = False
        self._reload_pending = False
        self._buffer: list[Change] = []
        self._expected: dict[InstanceName, tuple[bytes, Instance]] = {}
        self._ready = asyncio.Event()
        self._in_sync = asyncio.Event()
        self._global_subscriptions: dict[Subscription, None] = {}
        self._table_callbacks: list[tuple[TableSpec, TableCallback]] = []
        self._by_service: dict[ServiceName, dict[Subscription, None]] = {}
        self.responses: Final = ResponseCache()
        """Cached responses of the read APIs. A change invalidates them as it is applied."""
        self.vacant: Final = VacantServices(member, self)

    # ---- reads ---------------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        """Whether the initial load is complete and the member has `joined`.

        A newly added member has incomplete data, so it must not report that a service does not
        exist.
        """
        return self._ready.is_set()

    async def wait_ready(self) -> None:
        """Waits until the catalog can serve reads."""
        if not self._ready.is_set():
            await self._ready.wait()

    async def wait_in_sync(self) -> None:
        """Waits until the catalog reflects this member's applied state and no reload is in
        progress."""
        if not self._in_sync.is_set():
            await self._in_sync.wait()

    async def catch_up(self) -> None:
        """Waits until the catalog reflects every change committed before this call."""
        await self._member.linearize()
        await self._in_sync.wait()

    @property
    def revision(self) -> int:
        """The store revision that the content reflects."""
        return max(self._content.revision, 0 if self._loading else self._member.revision)

    @property
    def services(self) -> Mapping[ServiceName, Service]:
        """A live view of every service that has an instance, by name."""
        return self._content.services

    @property
    def size_bytes(self) -> int:
        """The total size of the values of all instances."""
        return self._content.size_bytes

    def size_of(self, name: ServiceName) -> int:
        """Returns the total size of the values of a service's instances."""
        service = self.services.get(name)
        return 0 if service is None else service.size_bytes

    def service(self, name: ServiceName) -> Service | None:
        """Returns a service, or None if it has no instances."""
        return self._content.services.get(name)

    def service_names(self, namespace: str, prefix: str = "") -> list[ServiceName]:
        """Returns the sorted names that have a prefix, in one namespace or in all for ""."""
        found: list[ServiceName] = []
        for each in [namespace] if namespace else sorted(self._content.by_namespace):
            listed = self._content.by_namespace.get(each, [])
            first, end = ServiceName(each, prefix), ServiceName(each, prefix + "\x7f")
            found += listed[bisect_left(listed, first) : bisect_left(listed, end)]
        return found

    def revision_of(self, name: InstanceName) -> int:
        """Returns the revision of an instance's last change, or 0 if it does not exist."""
        entry = self.entry(name)
        return entry.revision if entry is not None else 0

    def entries(self, name: ServiceName) -> list[CatalogEntry]:
        """Returns a copy of a service's current entries."""
        service = self._content.services.get(name)
        return list(service.entries.values()) if service is not None else []

    def service_revision(self, name: ServiceName) -> int:
        """Returns the revision of a service's last change, even if it has no instances."""
        service = self._content.services.get(name)
        return service.revision if service is not None else self._content.floor

    def entry(self, name: InstanceName) -> CatalogEntry | None:
        """Returns an instance's entry, or None."""
        service = self._content.services.get(service_name(name.namespace, name.service))
        return service.entries.get(name.id) if service is not None else None

    def on_lease(self, lease: int) -> CatalogEntry | None:
        """Returns the instance to which the registry granted this lease, or None."""
        entry = self._content.by_lease.get(lease)
        return entry if entry is not None and entry.owned else None

    @property
    def instances(self) -> int:
        """The total number of instances."""
        return self._content.count

    @property
    def namespaces(self) -> list[str]:
        """All declared namespaces, `default` first."""
        return [DEFAULT_NAMESPACE, *sorted(self._content.namespaces - {DEFAULT_NAMESPACE})]

    def has_namespace(self, namespace: str) -> bool:
        """Returns whether instances may be registered in the namespace."""
        return namespace == DEFAULT_NAMESPACE or namespace in self._content.namespaces

    def knows_namespace(self, namespace: str) -> bool:
        """Returns whether the namespace is declared or contains a service."""
        return self.has_namespace(namespace) or namespace in self._content.by_namespace

    def has_settings(self, name: ServiceName) -> bool:
        """Returns whether a service has valid settings of its own."""
        return name in self._content.settings

    def settings(self, name: ServiceName) -> SelfPreservationSettings:
        """Returns a service's self-preservation settings, or the defaults if it has no valid
        ones."""
        return self._content.settings.get(name, _DEFAULTS)

    @property
    def self_preservation(self) -> Mapping[ServiceName, SelfPreservationRecord]:
        """Self-preservation records of the services for which it is active."""
        return self._content.self_preservation

    @property
    def checkers(self) -> frozenset[int]:
        """The members that run agentless checks. All members see the same set at the same
        revision."""
        return self._content.checkers

    def table(self, prefix: bytes) -> KeyTable:
        """Returns the table of a prefix, which is empty if no extension declares it. A reload
        replaces the object."""
        return self._content.tables.get(prefix, _NO_TABLE)

    @property
    def invalid_keys(self) -> Mapping[bytes, str]:
        """Invalid keys under the registry's prefixes, with their errors."""
        return self._content.invalid_keys

    # ---- subscriptions -------------------------------------------------------------------

    def subscribe(
        self, callback: DeltaCallback, service: ServiceName | None = None
    ) -> Subscription:
        """Subscribes `callback` to the changes of one service, or of all services."""
        if service is None:
            return Subscription(callback, self._global_subscriptions)
        subscriptions = self._by_service.setdefault(service, {})
        return Subscription(callback, subscriptions, partial(self._by_service.pop, service))

    def subscribe_table(self, prefix: bytes, callback: TableCallback) -> None:
        """Subscribes `callback` to the changes of a declared table."""
        self._table_callbacks.append((self._content.tables[prefix].spec, callback))

    def unsubscribe_table(self, prefix: bytes, callback: TableCallback) -> None:
        """Undoes `subscribe_table`."""
        self._table_callbacks.remove((self._content.tables[prefix].spec, callback))

    def _notify(self, deltas: list[Delta]) -> None:
        for subscription in list(self._global_subscriptions):
            subscription.callback(deltas)
        if not self._by_service:
            return
        by_service: dict[ServiceName, list[Delta]] = {}
        for delta in deltas:
            service = delta.name.of
            if service in self._by_service:
                by_service.setdefault(service, []).append(delta)
        for service, service_deltas in by_service.items():
            self._notify_service(service, service_deltas)

    def _notify_service(self, service: ServiceName, deltas: list[Delta] | None) -> None:
        for subscription in list(self._by_service.get(service, ())):
            subscription.callback(deltas)

    def _notify_reload(self) -> None:
        self.responses.clear()
        for _, callback in self._table_callbacks:
            callback(None)
        for subscription in list(self._global_subscriptions):
            subscription.callback(None)
        for service in list(self._by_service):
            self._notify_service(service, None)

    def _notify_tables(self, changes: Sequence[Change]) -> None:
        others = [each for each in changes if not each.key.startswith(names.SERVICES_PREFIX)]
        for spec, callback in self._table_callbacks:
            revisions = {each.key: each.revision for each in others if spec.holds(each.key)}
            if revisions:
                callback(revisions)

    # ---- member hooks --------------------------------------------------------------------

    def expect(self, value: bytes, instance: Instance) -> None:
        """Registers an instance that is about to be written, so that its value need not be
        parsed."""
        self._expected[instance.name] = (value, instance)

    def cancel_expected(self, name: InstanceName) -> None:
        """Undoes `expect` after the write has succeeded or failed."""
        self._expected.pop(name, None)

    def changed(self, changes: Sequence[Change] | None) -> None:
        """Processes applied changes (see `interfaces.Overlay`)."""
        ours = [
            change
            for change in changes or ()
            if change.key.startswith(_ROOT) and change.key.startswith(self._prefixes)
        ]
        if changes is None or len(ours) > OBSERVED_CHANGES_MAX:
            self.load()
            return
        if changes and not self._loading:
            # Track the revision, so that it stays correct if this content is served during a
            # reload.
            self._content.revision = max(self._content.revision, changes[-1].revision)
        if self._loading:
            self._buffer += ours
        elif ours:
            self._apply(ours)

    def members_changed(self) -> None:
        """Marks the catalog ready if this member has just joined (see `interfaces.Overlay`)."""
        if not self._ready.is_set() and self._in_sync.is_set() and self._member.cluster.joined:
            self._ready.set()
            self._notify_reload()

    def _apply(self, changes: Sequence[Change]) -> None:
        deltas: list[Delta] = []
        view: StateView | None = None
        try:
            for change in changes:
                recorded: Reason | None = None
                # A new key's value has its reason, which saves registrations the lookup.
                if not change.created and change.key.startswith(names.SERVICES_PREFIX):
                    view = view or self._member.machine.peek()
                    recorded = recorded_reason(view.journal_at(change.revision, change.sub))
                delta = self._content.take(change, recorded)
                if self.responses.size:
                    self._invalidate(change.key, delta)
                if delta is None:
                    continue
                deltas.append(delta)
                if self._expected and delta.after is not None:
                    self._attach_expected(delta.after)
        finally:
            if view is not None:
                view.close()
        if len(deltas) < len(changes):
            self._notify_tables(changes)
        if deltas:
            self._notify(deltas)

    def _invalidate(self, key: bytes, delta: Delta | None) -> None:
        """Removes the cached responses that depend on a key."""
        service = delta.name.of if delta is not None else _service_of(key)
        if service is not None:
            self.responses.invalidate(service)
            self.responses.invalidate(ANY_SERVICE)
            if delta is None:
                self.responses.invalidate(ANY_UNREPORTED)

    def _attach_expected(self, entry: CatalogEntry) -> None:
        expected = self._expected.get(entry.name)
        if expected is not None and expected[0] == entry.value:
            entry.set_instance(expected[1])

    # ---- reloading -----------------------------------------------------------------------

    def load(self, outdated: _Content | None = None) -> None:
        """Starts a reload, or continues the one that read `outdated`. The current content is
        served until it completes."""
        self._buffer.clear()
        if self._loading:
            self._reload_pending = True
            return
        self._loading = True
        self._in_sync.clear()
        self._reload_pending = False
        self._member.kv.read(partial(self._read, outdated), self._loaded, linearizable=False)

    def _read(self, content: _Content | None, view: StateView) -> Job[_Content]:
        """Updates `content` from the history, or builds new content if that is impossible."""
        if content is None or content.revision < view.compact_revision:
            return (yield from _read_everything(self._specs, view))
        size_bytes = 0
        for count, change in enumerate(view.changes(content.revision + 1, view.revision + 1), 1):
            if change.key.startswith(self._prefixes):
                content.take(change, None)
            size_bytes += len(change.kv)
            if count % REBUILD_SLICE_INSTANCES == 0 or size_bytes >= SLICE_BYTES:
                size_bytes = 0
                yield
        content.revision = view.revision
        return content

    def _loaded(self, content: _Content | None, error: EtcdError | None) -> None:
        if error == STOPPED:
            return
        if content is None or self._reload_pending:
            if error is not None:
                _LOG.info("cannot load the service catalog: %s; retrying", error)
            asyncio.get_running_loop().call_later(REBUILD_RETRY_S, self._retry, content)
            return
        self._loading = False
        self._content = content
        buffer, self._buffer = self._buffer, []
        for change in buffer:
            if change.revision > content.revision:
                # The reason is irrelevant, because all subscribers reload after this.
                self._content.take(change, None)
        content.revision = max(content.revision, self._member.revision)
        self._in_sync.set()
        if self._member.cluster.joined:
            self._ready.set()
        self._notify_reload()

    def _retry(self, outdated: _Content | None) -> None:
        self._loading = False
        if not self._member.stopped:
            self.load(outdated)


_DEFAULTS = SelfPreservationSettings()


class _Content:
    """The catalog's tables."""

    def __init__(self, specs: list[TableSpec]) -> None:
        self.revision = 0
        """The revision that the tables reflect."""
        self.floor = 0
        """No service without instances has changed after this revision."""
        self.services: dict[ServiceName, Service] = {}
        self.size_bytes = 0
        """The total size of the instances' values."""
        self.by_namespace: dict[str, list[ServiceName]] = {}
        self.count = 0
        self.by_lease: dict[int, CatalogEntry] = {}
        """Entries by lease. If several keys share a lease, the most recently written one."""
        self.namespaces: set[str] = set()
        self.settings: dict[ServiceName, SelfPreservationSettings] = {}
        self.self_preservation: dict[ServiceName, SelfPreservationRecord] = {}
        self.checkers: frozenset[int] = frozenset()
        self.tables: dict[bytes, KeyTable] = {spec.prefix: KeyTable(spec) for spec in specs}
        self.invalid_keys: dict[bytes, str] = {}

    def take(self, change: Change, recorded: Reason | None) -> Delta | None:
        """Applies a change and returns the resulting instance delta, if any."""
        deleted = change.kind == DELETE
        kv = None if deleted else KeyValue.FromString(change.kv)
        return self.put(change.key, kv, change.revision, recorded)

    def put(
        self, key: bytes, kv: Any, revision: int, recorded: Reason | None = None
    ) -> Delta | None:
        """Applies a key's current state. `kv` is None if the key was deleted."""
        if self.invalid_keys:
            self.invalid_keys.pop(key, None)
        try:
            if key.startswith(names.SERVICES_PREFIX):
                return self._instance(names.split_key(key), kv, revision, recorded)
            if key.startswith(names.SETTINGS_PREFIX):
                self._settings(names.service_of_key(key, names.SETTINGS_PREFIX), kv)
            elif key.startswith(names.SELF_PRESERVATION_PREFIX):
                self._put_self_preservation(
                    names.service_of_key(key, names.SELF_PRESERVATION_PREFIX), kv
                )
            elif key.startswith(names.NAMESPACES_PREFIX):
                self._namespace(names.namespace_of_key(key), kv)
            elif key.startswith(names.CHECKERS_PREFIX):
                self._checker(key, kv)
            else:
                for table in self.tables.values():
                    if table.spec.holds(key):
                        table.put(key, kv, revision)
        except ValidationError as error:
            if kv is not None:
                self.invalid_keys[key] = str(error)
        return None

    def _instance(
        self, name: InstanceName, kv: Any, revision: int, recorded: Reason | None
    ) -> Delta | None:
        of = name.of
        service = self.services.get(of)
        if service is None:
            if kv is None:
                return None
            service = self.services[of] = Service(of, self.floor)
            insort(self.by_namespace.setdefault(of.namespace, []), of)
        service.summary = None
        before = service.entries.get(name.id)
        if kv is None:
            if before is None:
                return None
            del service.entries[name.id]
            self.count -= 1
            after = None
        else:
            value: bytes = kv.value
            if before is not None and (before.value, before.lease) == (value, kv.lease):
                before.revision = revision
                before.encoded = None
                return None
            after = CatalogEntry(name, value, revision, kv.lease, kv.create_revision)
            service.entries[name.id] = after
            self.count += before is None
        growth = (len(after.value) if after else 0) - (len(before.value) if before else 0)
        service.size_bytes += growth
        self.size_bytes += growth
        self._index(before, after)
        service.revision = max(service.revision, revision)
        if not service.entries:
            listed = self.by_namespace[of.namespace]
            del self.services[of], listed[bisect_left(listed, of)]
            if not listed:
                del self.by_namespace[of.namespace]
            self.floor = max(self.floor, revision)
        return Delta(revision, before, after, recorded)

    def _index(self, before: CatalogEntry | None, after: CatalogEntry | None) -> None:
        if before is not None and self.by_lease.get(before.lease) is before:
            del self.by_lease[before.lease]
        if after is not None and after.lease:
            self.by_lease[after.lease] = after

    def _settings(self, service: ServiceName, kv: Any) -> None:
        self.settings.pop(service, None)
        if kv is not None:
            try:
                self.settings[service] = SelfPreservationSettings.of_json(json.loads(kv.value))
            except (ValueError, RecursionError) as error:
                raise ValidationError(f"invalid settings for {service}: {error}") from error

    def _put_self_preservation(self, service: ServiceName, kv: Any) -> None:
        if kv is None:
            self.self_preservation.pop(service, None)
            return
        self.self_preservation[service] = SelfPreservationRecord(
            kv.mod_revision, json_object(kv.value)
        )

    def _checker(self, key: bytes, kv: Any) -> None:
        member = names.checker_of_key(key)
        self.checkers = self.checkers - {member} if kv is None else self.checkers | {member}

    def _namespace(self, namespace: str, kv: Any) -> None:
        (self.namespaces.discard if kv is None else self.namespaces.add)(namespace)


def _service_of(key: bytes) -> ServiceName | None:
    """Returns the service that a key belongs to, even if the key is invalid."""
    for prefix in (names.SERVICES_PREFIX, names.SETTINGS_PREFIX, names.SELF_PRESERVATION_PREFIX):
        if key.startswith(prefix):
            namespace, _, rest = key[len(prefix) :].decode("utf-8", "replace").partition("/")
            return ServiceName(namespace, rest.partition("/")[0])
    return None


def _read_everything(specs: list[TableSpec], view: StateView) -> Job[_Content]:
    """Builds the content from a store view."""
    content = _Content(specs)
    content.revision = content.floor = view.revision
    start = _ROOT
    while True:
        request = RangeRequest(key=start, range_end=_ROOT_END, limit=REBUILD_SLICE_INSTANCES)
        response = yield from view.range(request)
        page = RangeResponse.FromString(response.body)
        for kv in page.kvs:
            content.put(kv.key, kv, kv.mod_revision)
        if not page.more:
            for table in content.tables.values():
                table.revision = view.revision
            return content
        start = page.kvs[-1].key + b"\0"
        for table in content.tables.values():
            excluded = table.spec.excluded
            if excluded and start.startswith(excluded):
                start = excluded[:-1] + b"0"
        yield
