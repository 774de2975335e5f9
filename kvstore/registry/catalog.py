"""The catalog: each member's in-memory view of all services, updated as entries are applied.

Every API looks up instances here, so a lookup needs neither the store nor a quorum. The catalog is
a derived index of the registry's keys (docs/internals/derived-indexes.md). Other indexes, such as
those for DNS and expiry, follow the catalog in turn.

Invariants:

1. A change is in the catalog before this member responds to the client that requested it.
2. An instance's JSON is kept as it is stored, and parsed on first use. An invalid value is kept
   with its error, which is reported but affects no other instance.
3. The indexes of a service are notified only when its instances change, and not when the same value
   is written again or another service changes. The service's revision follows the same rule, except
   that it also advances after a gap (see below).
4. Reads are served from local state, with or without a leader.
5. Whenever an index is notified, the tables that extensions declare (see `catalog_tables`) are at
   the same revision as the instances.

After a snapshot or a very large commit, the catalog needs several time slices to catch up. Readers
must not see a part of a revision meanwhile, so the catalog applies the changes to a staged copy and
keeps serving the old content. The copy then replaces the content at once. To the indexes that
follow the catalog, this is a *gap*: they receive the net differences instead of each change.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.base.extension import declared
from kvstore.model import names
from kvstore.model.instances import Instance, Reason
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.registry.catalog_content import CatalogContent
from kvstore.registry.catalog_entries import (
    CatalogEntry,
    Delta,
    SelfPreservationRecord,
    Service,
    recorded_reason,
)
from kvstore.registry.catalog_indexer import CatalogIndexer, Run, run_on_loop
from kvstore.registry.catalog_source import CatalogSource
from kvstore.registry.catalog_tables import KeyTable, TableSpec
from kvstore.registry.health.self_preservation import SelfPreservationSettings
from kvstore.registry.response_cache import ANY_SERVICE, ANY_UNREPORTED, ResponseCache
from kvstore.registry.vacant_services import VacantServices
from kvstore.store.member.indexes.indexer import do_nothing
from kvstore.store.member.indexes.key_change import KeyChange, StoredKey, decode_change
from kvstore.store.statemachine import Change, StateView

if TYPE_CHECKING:
    from kvstore.store.member.member import Member

__all__ = ("Catalog", "CatalogEntry", "Delta", "SelfPreservationRecord", "Service")

_PREFIXES: Final = (
    *(names.SERVICES_PREFIX, names.SETTINGS_PREFIX, names.SELF_PRESERVATION_PREFIX),
    names.CHECKERS_PREFIX,
    names.NAMESPACES_PREFIX,
)
_NO_TABLE: Final = KeyTable(TableSpec(b""))


class _Staged:
    """The copy that the catalog updates while it catches up, and the changes made to that copy."""

    def __init__(self, content: CatalogContent) -> None:
        self.content = content
        self.deltas: list[Delta] = []
        self.tables: dict[bytes, list[KeyChange]] = {}


class Catalog:
    """All services in the cluster, as of this member's applied state."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._specs: list[TableSpec] = [spec for each in declared("tables") for spec in each]
        self._content = CatalogContent(self._specs)
        self._staged: _Staged | None = None
        self._expected: dict[InstanceName, tuple[bytes, Instance]] = {}
        self._ready = asyncio.Event()
        self._source = CatalogSource()
        self._indexer = member.kv.follow_encoded(
            "catalog",
            (*_PREFIXES, *(spec.prefix for spec in self._specs)),
            self.changed,
            held_keys=self._held_keys,
            excluded=tuple(spec.excluded for spec in self._specs if spec.excluded),
            on_ready=self._caught_up,
        )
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
        """Waits until the catalog reflects this member's applied state."""
        if not self._indexer.ready:
            await self._indexer.wait_ready()

    async def catch_up(self) -> None:
        """Waits until the catalog reflects every change committed before this call."""
        await self._member.linearize()
        await self.wait_in_sync()

    @property
    def revision(self) -> int:
        """The store revision that the content reflects."""
        return self._member.revision if self._indexer.ready else self._indexer.revision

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
        """Returns the sorted names of the services that start with `prefix`.

        An empty `namespace` selects all namespaces.
        """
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
        service = self._content.service_of(name)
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
        """The IDs of the members that run health checks for instances without an agent.

        All members see the same set at the same revision.
        """
        return self._content.checkers

    def table(self, prefix: bytes) -> KeyTable:
        """Returns the table of the keys under `prefix`, which is empty if no extension declares it.

        Do not keep the result, because the catalog can replace the object after a gap.
        """
        return self._content.tables.get(prefix, _NO_TABLE)

    @property
    def invalid_keys(self) -> Mapping[bytes, str]:
        """Invalid keys under the registry's prefixes, with their errors."""
        return self._content.invalid_keys

    # ---- indexes -------------------------------------------------------------------------

    def follow(
        self,
        name: str,
        apply: Callable[[Sequence[Delta]], None],
        *,
        service: ServiceName | None = None,
        events_only: bool = False,
        deferred: bool = False,
        on_gap: Callable[[], None] = do_nothing,
        on_ready: Callable[[], None] = do_nothing,
        run: Run = run_on_loop,
    ) -> CatalogIndexer[Delta]:
        """Creates an indexer that passes the instances, and their changes, to `apply`.

        It covers all services unless `service` is given. The caller must start it. See
        `kvstore.store.member.indexes.indexer` for its guarantees.

        Set `deferred` if `apply` is slow. The index then receives one change at a time, starting in
        the next event loop iteration, and its readers must wait until the indexer is ready. `run`
        schedules the time slices.
        """
        return CatalogIndexer(
            self._member.kv.indexers,
            self._source,
            name,
            service,
            apply,
            existing=None if events_only else partial(self._existing_instances, service),
            on_gap=on_gap,
            on_ready=on_ready,
            deferred=deferred,
            run=run,
        )

    def follow_table(
        self,
        name: str,
        prefix: bytes,
        apply: Callable[[Sequence[KeyChange]], None],
        *,
        deferred: bool = False,
        on_gap: Callable[[], None] = do_nothing,
    ) -> CatalogIndexer[KeyChange]:
        """Like `follow`, for an index of a declared table."""
        assert prefix in self._content.tables, f"no extension declares the table {prefix!r}"
        return CatalogIndexer(
            self._member.kv.indexers,
            self._source,
            name,
            prefix,
            apply,
            existing=partial(self._existing_keys, prefix),
            on_gap=on_gap,
            on_ready=do_nothing,
            deferred=deferred,
            run=run_on_loop,
        )

    def _existing_instances(self, name: ServiceName | None) -> Iterator[Delta]:
        entries: list[CatalogEntry] = []
        for each in self.services if name is None else (name,):
            entries += self.entries(each)
        return _as_deltas(entries)

    def _existing_keys(self, prefix: bytes) -> Iterator[KeyChange]:
        return _as_changes(dict(self.table(prefix).by_key))

    # ---- member hooks --------------------------------------------------------------------

    def expect(self, name: InstanceName, value: bytes, instance: Instance) -> None:
        """Announces that this member is about to write `instance`, encoded as `value`.

        When the write is applied, the catalog uses the object instead of parsing the value again.
        """
        self._expected[name] = (value, instance)

    def cancel_expected(self, name: InstanceName) -> None:
        """Undoes `expect` after the write has succeeded or failed."""
        self._expected.pop(name, None)

    def load(self) -> None:
        """Starts following the store."""
        self._indexer.start()

    def members_changed(self) -> None:
        """Marks the catalog ready if this member has just joined (see `observers.Overlay`)."""
        if not self._ready.is_set() and self._indexer.ready and self._member.cluster.joined:
            self._ready.set()
            self._source.open()

    # ---- following the store -------------------------------------------------------------

    def changed(self, changes: Sequence[Change]) -> None:
        """Applies changed keys to the catalog, and notifies the indexes that follow it."""
        if not self._indexer.ready:
            self._stage(changes)
            return
        deltas: list[Delta] = []
        tables: dict[bytes, list[KeyChange]] = {}
        view: StateView | None = None
        try:
            for change in changes:
                recorded: Reason | None = None
                # Look up the reason for the change in the journal. A new instance needs no lookup,
                # because its value contains the reason.
                if not change.created and change.key.startswith(names.SERVICES_PREFIX):
                    view = view or self._member.machine.peek()
                    recorded = recorded_reason(view.journal_at(change.revision, change.sub))
                delta = self._content.take(change, recorded)
                if self.responses.size:
                    self._invalidate(change.key, delta)
                if delta is None:
                    self._add_to_tables(tables, change)
                    continue
                deltas.append(delta)
                if self._expected and delta.after is not None:
                    self._attach_expected(delta.after)
        finally:
            if view is not None:
                view.close()
        self._source.publish(deltas, tables)

    def _add_to_tables(self, tables: dict[bytes, list[KeyChange]], change: Change) -> None:
        """Adds a change to the list of each table that holds its key."""
        for spec in self._specs:
            if spec.holds(change.key):
                tables.setdefault(spec.prefix, []).append(decode_change(change))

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

    def _held_keys(self) -> Iterator[bytes]:
        content = self._content if self._staged is None else self._staged.content
        return content.keys()

    def _stage(self, changes: Sequence[Change]) -> None:
        """Applies changes to the staged copy, while the catalog is catching up."""
        staged = self._staged = self._staged or _Staged(self._content.copy())
        for change in changes:
            delta = staged.content.take(change, None)
            if not self._source.is_open:
                continue  # The indexes will load the result.
            if delta is None:
                self._add_to_tables(staged.tables, change)
            else:
                staged.deltas.append(delta)

    def _caught_up(self) -> None:
        """Replaces the served content with the staged copy, and notifies the indexes."""
        staged, self._staged = self._staged or _Staged(self._content), None
        staged.content.succeed(self._content, self._member.revision)
        self._content = staged.content
        self.responses.clear()
        if self._source.is_open:
            self._source.close_gap(staged.deltas, staged.tables)
        else:
            self.members_changed()


_DEFAULTS = SelfPreservationSettings()


def _as_deltas(entries: list[CatalogEntry]) -> Iterator[Delta]:
    for entry in entries:
        yield Delta(entry.revision, None, entry, None)


def _as_changes(keys: dict[bytes, StoredKey]) -> Iterator[KeyChange]:
    for key, stored in keys.items():
        yield KeyChange(key, stored.revision, stored)


def _service_of(key: bytes) -> ServiceName | None:
    """Returns the service that a key belongs to, even if the key is invalid."""
    for prefix in (names.SERVICES_PREFIX, names.SETTINGS_PREFIX, names.SELF_PRESERVATION_PREFIX):
        if key.startswith(prefix):
            namespace, _, rest = key[len(prefix) :].decode("utf-8", "replace").partition("/")
            return ServiceName(namespace, rest.partition("/")[0])
    return None
