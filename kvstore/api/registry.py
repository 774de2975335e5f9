"""`ExtensionContext.registry`: service instances."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from kvstore.model.names import instance_key
from kvstore.registry.authorization import PRINCIPAL, permit_key
from kvstore.registry.cached_lookups import CachedLookups
from kvstore.registry.health import reserve
from kvstore.store.member.indexes.indexer import do_nothing
from kvstore.store.statemachine.command import ANY_REVISION

if TYPE_CHECKING:
    from kvstore.model.fields import InstanceName, ServiceName, Status
    from kvstore.model.instances import Instance
    from kvstore.registry.catalog_entries import (
        CatalogEntry,
        Delta,
        SelfPreservationRecord,
        Service,
    )
    from kvstore.registry.catalog_indexer import CatalogIndexer
    from kvstore.registry.catalog_tables import KeyTable
    from kvstore.registry.changes import InstanceUpdate
    from kvstore.registry.explanations import Explanation
    from kvstore.registry.history import HistoryEvent, HistoryScope, PastService
    from kvstore.registry.lookups import LookupResult
    from kvstore.registry.selection import Selection
    from kvstore.registry.service import DeregisterResult, RegisterResult, RegistryService
    from kvstore.registry.watch.subscribers import AckingSubscriber
    from kvstore.store.member.indexes.key_change import KeyChange


class RegistryApi:
    """The service registry.

    Reads come from this member's memory, need no leader and check no permissions (see `may_read`).
    Writes are authorized as `PRINCIPAL`, which `AuthenticatedApi` sets for each request. An RPC or
    a background task must set it itself. Writes raise `ValidationError` for an invalid instance.
    """

    def __init__(self, service: RegistryService) -> None:
        self._service = service
        self._catalog = service.catalog
        self.responses = service.catalog.responses
        """The member's cache of responses. A change of a service invalidates those that depend on
        its name, or on `ANY_SERVICE`."""

    # ---- how current the reads are ---------------------------------------------------------

    @property
    def revision(self) -> int:
        """The store revision that the reads reflect."""
        return self._catalog.revision

    @property
    def ready(self) -> bool:
        """Whether the instances are loaded. Until then, a missing one may well exist."""
        return self._catalog.ready

    def wait_ready(self) -> Awaitable[None]:
        """Waits for `ready`."""
        return self._catalog.wait_ready()

    def wait_in_sync(self) -> Awaitable[None]:
        """Waits until the reads reflect this member's store, which they lag after a large write."""
        return self._catalog.wait_in_sync()

    def catch_up(self) -> Awaitable[None]:
        """Waits until the reads reflect everything that was committed before this call."""
        return self._catalog.catch_up()

    def catch_up_for_write(self) -> Awaitable[None]:
        """Like `catch_up`, but its errors tell the client that nothing has been written."""
        return self._service.catch_up()

    # ---- lookups ---------------------------------------------------------------------------

    @property
    def services(self) -> Mapping[ServiceName, Service]:
        """The services that have instances. Do not keep the mapping, which can be replaced."""
        return self._catalog.services

    def service(self, name: ServiceName) -> Service | None:
        """Returns a service, or None if it has no instances."""
        return self._catalog.service(name)

    def entry(self, name: InstanceName) -> CatalogEntry | None:
        """Returns an instance as it is stored, or None."""
        return self._catalog.entry(name)

    def revision_of(self, name: InstanceName) -> int:
        """Returns the revision of an instance's last change, or 0 if it does not exist."""
        return self._catalog.revision_of(name)

    @property
    def size_bytes(self) -> int:
        """The stored size of all instances, from which a response's memory can be estimated."""
        return self._catalog.size_bytes

    def size_of(self, name: ServiceName) -> int:
        """Like `size_bytes`, for one service."""
        return self._catalog.size_of(name)

    def look_up(self, name: ServiceName, selection: Selection) -> Awaitable[LookupResult]:
        """Returns a service's selected instances. Raises NOT_FOUND for an unknown namespace."""
        return self._service.instances(name, selection)

    def cached_lookups(
        self, api: str, serialize: Callable[[LookupResult], Awaitable[bytes]]
    ) -> CachedLookups:
        """Returns a form of `look_up` whose results are serialized, and cached in the section
        `api` of `responses`."""
        return CachedLookups(self._service, api, serialize)

    def explain(self, name: InstanceName) -> Awaitable[Explanation]:
        """Returns why an instance does or does not receive traffic."""
        return self._service.explain(name)

    def has_namespace(self, namespace: str) -> bool:
        """Returns whether instances may be registered in a namespace."""
        return self._catalog.has_namespace(namespace)

    def require_known_namespace(self, namespace: str) -> Awaitable[None]:
        """Raises NOT_FOUND for a namespace that is neither declared nor in use."""
        return self._service.require_known_namespace(namespace)

    @property
    def self_preservation(self) -> Mapping[ServiceName, SelfPreservationRecord]:
        """The services in which self-preservation is active."""
        return self._catalog.self_preservation

    @property
    def has_checkers(self) -> bool:
        """Whether any member runs agentless checks."""
        return bool(self._catalog.checkers)

    def table(self, prefix: bytes) -> KeyTable:
        """Returns the keys of a table in `Extension.tables`, at `revision`. Do not keep the
        object, which can be replaced."""
        return self._catalog.table(prefix)

    # ---- history ---------------------------------------------------------------------------

    def events(
        self,
        of: HistoryScope,
        *,
        revision: int = 0,
        until: int | None = None,
        limit: int,
        newest_first: bool = False,
    ) -> Awaitable[list[HistoryEvent]]:
        """Returns the events of an instance, a service or a namespace, from `revision` up to but
        not including `until`."""
        return self._service.history.since(
            of, revision=revision, until=until, limit=limit, newest_first=newest_first
        )

    def oldest_event(self) -> Awaitable[tuple[int, int] | None]:
        """Returns the revision and the Unix time in milliseconds at which the history begins."""
        return self._service.history.oldest()

    def revision_at(self, time_ms: int) -> Awaitable[int]:
        """Returns a revision with the state at a time, or 0 if that predates the history."""
        return self._service.history.revision_at(time_ms)

    def service_at(self, name: ServiceName, time_ms: int) -> Awaitable[PastService]:
        """Returns a service's instances at a time. Raises OUT_OF_RANGE before the history."""
        return self._service.history.at(name, time_ms=time_ms)

    async def vacant_services(self) -> Collection[ServiceName]:
        """Returns a live view of the services that have lost their last instance. The first call
        reads the recent history."""
        await self._catalog.vacant.load()
        return self._catalog.vacant.names

    def subscribe_to_vacant_services(
        self, callback: Callable[[Collection[ServiceName]], None]
    ) -> None:
        """Passes the names that enter or leave `vacant_services` to `callback`."""
        self._catalog.vacant.listeners.append(callback)

    # ---- following changes -----------------------------------------------------------------

    def follow(
        self,
        name: str,
        apply: Callable[[Sequence[Delta]], None],
        *,
        deferred: bool = False,
        on_gap: Callable[[], None] = do_nothing,
        on_ready: Callable[[], None] = do_nothing,
    ) -> CatalogIndexer[Delta]:
        """Returns an indexer that passes all instances, and then their changes, to `apply`. The
        caller starts it. See docs/internals/derived-indexes.md."""
        return self._catalog.follow(
            name, apply, deferred=deferred, on_gap=on_gap, on_ready=on_ready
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
        """Like `follow`, for a `table`."""
        return self._catalog.follow_table(name, prefix, apply, deferred=deferred, on_gap=on_gap)

    def track_subscribers(
        self, subscribers_of: Callable[[ServiceName], Iterable[AckingSubscriber]]
    ) -> None:
        """Makes drains and deregistrations wait for the acknowledgments of these proxies too."""
        self._service.subscribers.proxy_sources.append(subscribers_of)

    @property
    def awaits_acknowledgments(self) -> bool:
        """Whether a request is waiting for subscribers, so that `subscriber_changed` matters."""
        return self._service.subscribers.is_waiting

    def subscriber_changed(self, subscriber: AckingSubscriber | None) -> None:
        """Reports that a subscriber has acknowledged or disconnected. None stands for any."""
        if subscriber is None:
            self._service.subscribers.update_all()
        else:
            self._service.subscribers.update(subscriber)

    # ---- instances -------------------------------------------------------------------------

    def register(
        self,
        instance: Instance,
        *,
        persistent: bool = False,
        portless: bool = False,
        caught_up: bool = False,
        only_at: int | None = None,
    ) -> Awaitable[RegisterResult]:
        """Registers or updates an instance. A `persistent` one needs no heartbeats, and a
        `portless` one no port.

        An attempt of `change_instance` or `run_write` passes the revision that it has read as
        `only_at`, and `caught_up` if it has just caught up. That raises `ConflictError` if the
        instance has changed.
        """
        return self._service.register(
            instance, persistent=persistent, portless=portless, caught_up=caught_up, only_at=only_at
        )

    def deregister(
        self, name: InstanceName, reason: str = "", *, only_at: int = 0
    ) -> Awaitable[DeregisterResult]:
        """Removes an instance. With `only_at`, does nothing if it has changed since."""
        return self._service.deregister(name, reason, only_at=only_at)

    async def heartbeat(self, name: InstanceName, *, permitted: bool) -> bool:
        """Renews an instance. Returns False if it does not exist or has no TTL.

        A heartbeat is not written to the log, so the caller checks the client's permissions. It
        sets `permitted` if it has. The leader requires that while authentication is enabled, which
        this member may not know yet.
        """
        ttls = await self._service.heartbeat_async((), (name,), permitted)
        return ttls[0] > 0

    def keeping_alive(self, name: InstanceName, *, revives: bool) -> AbstractContextManager[None]:
        """Keeps an instance alive during a block in which its client waits and sends no heartbeat.
        With `revives`, one that has missed a heartbeat also gets its status back."""
        return self._service.keeping_alive((), (name,), PRINCIPAL.get(), revives)

    def report(
        self, name: InstanceName, status: Status, reason: str = ""
    ) -> Awaitable[CatalogEntry]:
        """Sets the status that an instance reports. This also counts as a heartbeat."""
        return self._service.report(name, status, reason)

    def override(
        self,
        name: InstanceName,
        status: Status | None,
        reason: str = "",
        expected: str | None = None,
    ) -> Awaitable[CatalogEntry]:
        """Sets or clears an operator's status. `expected` is the current one, or "" for none."""
        return self._service.override(name, status, reason, expected)

    def update(
        self,
        name: InstanceName,
        change: InstanceUpdate,
        *,
        is_heartbeat: bool = False,
        caught_up: bool = False,
        revives: bool = True,
    ) -> Awaitable[CatalogEntry]:
        """Replaces an instance by `change(instance, now_ms)`, which is called again after a
        conflict. The options are as in `register` and `keeping_alive`."""
        return self._service.update(
            name, change, is_heartbeat=is_heartbeat, caught_up=caught_up, revives=revives
        )

    # ---- writes that depend on what is stored ----------------------------------------------

    async def change_instance[T](
        self, name: InstanceName, attempt: Callable[[], Awaitable[T]], *, revives: bool
    ) -> T:
        """Catches up, checks the client's permission, and runs `attempt` as `run_write` does. The
        instance is kept alive meanwhile."""
        key = instance_key(name)
        with self.keeping_alive(name, revives=revives):
            await self._service.catch_up()
            permit_key(self._service.member, key)
            return await self._service.writes.run((key,), attempt)

    def run_write[T](
        self,
        keys: Sequence[bytes],
        attempt: Callable[[], Awaitable[T]],
        *,
        concurrent: bool = False,
    ) -> Awaitable[T]:
        """Waits for this member's earlier writes of `keys`, and calls `attempt` until it raises no
        `ConflictError`. With `concurrent`, the first attempts do not make later writes wait.

        `kvstore.registry.write_path` has the rules that an attempt must follow.
        """
        return self._service.writes.run(keys, attempt, concurrent=concurrent)

    def compare_and_swap(self, key: bytes, revision: int, value: bytes | None) -> Awaitable[bool]:
        """Puts a key, or deletes it if `value` is None, in a batch with the changes of instances.
        Returns False unless its mod revision was `revision`, which is 0 for a missing key."""
        return self._service.batcher.compare_and_swap(key, revision, value)

    def put_in_reserve(
        self,
        key: bytes,
        value: bytes,
        revision: int = ANY_REVISION,
        *,
        lease: int = 0,
        ttl_s: int = 0,
    ) -> Awaitable[int]:
        """Puts a change of health although the store is full, and grants `lease` if it is given.
        Returns the revision, or 0 unless the key's mod revision was `revision`."""
        return reserve.put_in_reserve(
            self._service.member, key, value, revision, lease=lease, ttl_s=ttl_s
        )
