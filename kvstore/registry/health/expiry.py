"""The leader's handling of missed heartbeats: marks instances DOWN and eventually removes them.

    heartbeats ─► liveness ─► missed, recovered, overdue ─► self-preservation ─► desired state
                                                                                 │
    catalog ─► actual state ────────────────────────────────────────────────────►┴─► BATCH entries

A heartbeat renews an instance's lease. An instance whose TTL passes without one is *silent*, and is
marked DOWN. Once its grace period has passed too, it is *overdue*, and is removed. If many
instances of a service become silent together, the network may be at fault, so self-preservation
can *hold* them instead (see `self_preservation`).

Invariants:

1. The manager reconciles desired and actual state. It writes each difference conditionally and
   compares again after a conflict, so a decision is never lost or applied twice.
2. Only instances with a lease granted by the registry are tracked.
3. A batch is valid only in the term in which it was built. A new leader gives an instance its full
   TTL again, unless its lease has a checkpoint. Active self-preservation continues, because its
   record is in the store.
4. The manager wakes at each deadline. If many instances expire together, it writes many small
   entries, and proposes each after the previous one has been applied. Other writes therefore wait
   behind at most one entry. All due instances are collected before the first is written.
5. Before an instance is removed, the lessor stops renewing its lease, so a successful renewal is
   never followed by that removal.
6. If the leader stalls, heartbeats cannot reach it. As for a lease, an instance's deadlines are
   therefore postponed by the longest stall since its last heartbeat.
7. Only a heartbeat makes an instance routable again (see `held_instances`).

An operator ends self-preservation through its record: deleting it lifts the hold, and setting
"state": "confirmed" confirms that the instances are gone.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.tasks import wait_event
from kvstore.base.timestamps import rfc3339
from kvstore.errors import EtcdError
from kvstore.model.instances import Instance, Status, ValidationError, encode
from kvstore.model.limits import HEARTBEAT_STATE_BYTES, VALUE_BYTES_MAX
from kvstore.model.names import (
    SELF_PRESERVATION_PREFIX,
    InstanceName,
    ServiceName,
    instance_key,
    self_preservation_key,
    service_of_key,
)
from kvstore.model.times import milliseconds
from kvstore.registry import limits
from kvstore.registry.catalog import Catalog, CatalogEntry, Delta
from kvstore.registry.health.held_instances import HeldInstances
from kvstore.registry.health.liveness import Liveness, TrackedLease
from kvstore.registry.health.reserve import submit_health
from kvstore.registry.health.self_preservation import (
    Decision,
    DecisionKind,
    SelfPreservation,
    is_covered_by_default,
    too_many,
)
from kvstore.registry.lifecycle import HeartbeatState, after_heartbeat_state, expired
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.maintenance.wall_clocks import median_clock_ms
from kvstore.store.statemachine import (
    ABSENT,
    ANY_REVISION,
    BatchAction,
    BatchFailure,
    BatchItem,
    CommandKind,
)
from kvstore.store.statemachine.features import CLOCK_CORRECTION
from kvstore.store.statemachine.limits import JOURNAL_STEP_MAX_MS

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


_LOG = logging.getLogger(__name__)
CONFIRMED: Final = "confirmed"
"""The record state with which an operator confirms that the held instances are gone."""
_HOLDING: Final = "holding"


class _TrackedService:
    """The leader's tracking state for one service."""

    __slots__ = (
        "covered_by_default",
        "expects_hold",
        "held",
        "lookahead_until",
        "review_at",
        "self_preservation",
        "total",
    )

    def __init__(self, self_preservation: SelfPreservation) -> None:
        self.self_preservation = self_preservation
        self.total = 0
        """The number of tracked instances."""
        self.covered_by_default: set[int] = set()
        self.held = HeldInstances()
        self.review_at = 0.0
        """The earliest time for the next review of `held`."""
        self.lookahead_until = 0.0
        self.expects_hold = False
        """Whether self-preservation will start if the instances that are due by `lookahead_until`
        miss their heartbeats."""

    @property
    def covered(self) -> int:
        """The number of instances that self-preservation covers."""
        enabled = self.self_preservation.settings.enabled
        if enabled is None:
            return len(self.covered_by_default)
        return self.total if enabled else 0

    def covers(self, lease: int) -> bool:
        """Returns whether self-preservation covers a tracked instance."""
        enabled = self.self_preservation.settings.enabled
        return lease in self.covered_by_default if enabled is None else enabled


class ExpiryManager:
    """Expires instances while this member is the leader.

    The member calls `leadership_changed`, `renewed` and `holds_lease` (see `observers.Overlay`).
    """

    def __init__(self, member: Member, catalog: Catalog) -> None:
        self._member = member
        self._catalog = catalog
        self._liveness = Liveness(limits.HEARTBEAT_MARGIN_S, member.leases.longest_stall_s)
        self._names: dict[int, InstanceName] = {}
        self._services: dict[ServiceName, _TrackedService] = {}
        self._active: dict[ServiceName, None] = {}
        """Services whose self-preservation state is not idle."""
        self._pending: dict[InstanceName, list[CatalogEntry]] = {}
        """The new or changed instances with a lease that `_process_pending` has not handled yet.
        The value lists the entries that the changes replaced."""
        self._confirmed: set[int] = set()
        self._todo: OrderedDict[int, None] = OrderedDict()
        """Leases of instances that may need a write."""
        self._overdue: OrderedDict[int, None] = OrderedDict()
        self._in_flight: set[int] = set()
        """Leases of the instances in the batch that is being written."""
        self._new_states: dict[int, tuple[bytes, Instance]] = {}
        """For each lease in that batch, the value that is being written and the instance that it
        encodes."""
        self._deferred: set[int] = set()
        """Leases in the latest batch that were extended while it was being written."""
        self._dirty_records: dict[ServiceName, None] = {}
        """Services whose self-preservation record may need a write."""
        self._written: dict[ServiceName, bytes] = {}
        """The records that this leader has written."""
        self._unreviewed: dict[ServiceName, None] = {}
        """Services whose held instances may need a review."""
        self._next_check = 0.0
        """When the services in `_active` are checked next."""
        self._has_work = asyncio.Event()
        """Wakes the reconciliation loop for work that does not come from a deadline."""
        self._preparing = False
        self._supervisor = member.supervisor.scope("expiry")
        self._leader_tasks: list[asyncio.Task[None]] = []
        self._indexer = catalog.follow("expiry", self._changed)
        """Reports changed instances. It runs only while this member is the leader."""

    # ---- member hooks --------------------------------------------------------------------

    def leadership_changed(self, is_leader: bool) -> None:
        """Handles gaining or losing leadership."""
        while self._leader_tasks:
            self._leader_tasks.pop().cancel()
        self._indexer.stop()
        self._reset()
        self._preparing = is_leader
        if is_leader:
            self._leader_tasks = [
                self._supervisor.start("instances", self._run),
                self._supervisor.start("log time", self._keep_log_time),
            ]

    async def stop(self) -> None:
        """Stops permanently, before the member transfers leadership.

        Leases remain held, so that no instance is removed just because a server stops.
        """
        self._indexer.stop()
        await self._supervisor.stop()

    def renewed(self, leases: Sequence[int], now: float) -> None:
        """Counts lease renewals as heartbeats. Leases that belong to no instance are ignored."""
        if extending := self._member.renewals.extending:
            leases = [each for each in leases if not (each in extending and self._defer(each, now))]
        for lease in self._liveness.renewed(leases, now):
            self._todo[lease] = None
            self._overdue.pop(lease, None)
            self._confirmed.discard(lease)
            self._discard(self._names[lease].of, (lease,))
            self._has_work.set()

    def _defer(self, lease: int, now: float) -> bool:
        """Postpones the removal of a silent instance without making it routable again.

        This is for a request that extends the lease and is about to write a new status. That write
        brings the instance back. Returns False if the instance is not marked as silent, nor about
        to be, in which case the extension counts as an ordinary heartbeat.
        """
        entry = self._entry(lease)
        if entry is None or entry.instance is None:
            return False
        is_going_down = (
            lease in self._in_flight
            and self._heartbeat_state(lease) is HeartbeatState.SILENT
            and entry.instance.reported is Status.UP  # or else the request may write nothing
        )
        if not (entry.instance.silent or is_going_down):
            return False
        if is_going_down:
            self._deferred.add(lease)
        self._liveness.postpone(lease, now)
        self._overdue.pop(lease, None)
        return True

    def holds_lease(self, lease: int) -> bool:
        """Returns whether this manager, rather than the lessor, is responsible for expiring a
        lease.

        A new leader claims the leases of instances even before it tracks them. If such a lease has
        a checkpoint, the lessor could otherwise expire it while the manager is still loading.
        """
        if lease in self._liveness:
            return True
        return (self._preparing or self._is_behind) and (
            not self._catalog.ready or self._catalog.on_lease(lease) is not None
        )

    @property
    def _is_behind(self) -> bool:
        return self._indexer.is_running and not self._indexer.ready

    # ---- tracking ------------------------------------------------------------------------

    def _reset(self) -> None:
        self._liveness.demote()
        tables: tuple[dict[Any, Any] | set[int], ...] = (
            *(self._names, self._services, self._active, self._todo, self._overdue),
            *(self._pending, self._dirty_records, self._written, self._confirmed),
            *(self._unreviewed, self._new_states),
        )
        for table in tables:
            table.clear()

    async def _prepare(self) -> None:
        """Starts tracking all instances, yielding to the event loop periodically."""
        await self._catalog.wait_ready()
        # Apply earlier leaders' decisions first. If they were applied later, an instance that
        # missed its heartbeat would appear to have sent one since.
        await self._catalog.catch_up()
        self._indexer.start()
        await self._indexer.wait_ready()
        await self._process_pending()
        for service, record in list(self._catalog.self_preservation.items()):
            if not self._is_engaged(service):
                self._resume(service, record.fields)
        self._preparing = False

    def _track(self, entry: CatalogEntry) -> None:
        """Tracks an instance if the registry granted its lease."""
        if not entry.owned:
            # A client has overwritten the key, so the registry no longer manages its lease.
            self._untrack(entry.lease, entry.name)
            return
        instance = entry.valid_instance
        lease = entry.lease
        silent = instance.silent or instance.stale
        idle_s = 0.0
        if lease not in self._liveness:
            lifetime_s = instance.ttl_s + (instance.grace_s if silent else 0)
            idle_s = min(self._inherited_idle_s(lease), lifetime_s - limits.TAKEOVER_MARGIN_S)
            self._names[lease] = entry.name
            self._tracked(entry.name.of).total += 1
        covered_by_default = self._services[self._names[lease].of].covered_by_default
        if is_covered_by_default(instance):
            covered_by_default.add(lease)
        else:
            covered_by_default.discard(lease)
        self._liveness.track(
            TrackedLease(lease, instance.ttl_s, instance.grace_s, silent, idle_s),
            self._member.clock(),
        )
        if silent or self._liveness.is_silent(lease):
            # Only for these instances can the stored status differ from the heartbeat state.
            self._todo[lease] = None

    def _inherited_idle_s(self, lease: int) -> float:
        """Returns how long the instance had gone without a heartbeat under earlier leaders.

        A lease checkpoint proves that time, because a heartbeat is acknowledged only after the
        checkpoint has been cleared. Without a checkpoint, the result is 0.
        """
        stored = self._member.machine.leases.get(lease) if self._preparing else None
        if stored is None or not stored.remaining_s:
            return 0.0
        remaining_s = self._member.leases.remaining_s(lease)
        return 0.0 if remaining_s is None else max(0.0, stored.ttl_s - remaining_s)

    def _handle_reregistration(self, states: Sequence[CatalogEntry]) -> None:
        """Counts a new registration of a silent instance as a heartbeat.

        The heartbeat that accompanied the registration may have gone to the previous leader.
        """
        lease = states[-1].lease
        if not self._liveness.is_silent(lease):
            return
        silent = [_is_silent(entry) for entry in states if entry.lease == lease]
        if not silent[-1] and any(silent):
            self.renewed((lease,), self._member.clock())

    def _untrack(self, lease: int, name: InstanceName) -> None:
        """Stops tracking an instance that was removed or moved to another lease."""
        if self._names.get(lease) != name:
            return
        del self._names[lease]
        self._liveness.untrack(lease)
        self._todo.pop(lease, None)
        self._overdue.pop(lease, None)
        self._confirmed.discard(lease)
        tracked = self._services[name.of]
        tracked.total -= 1
        tracked.covered_by_default.discard(lease)
        self._discard(name.of, (lease,))
        self._drop_if_idle(name.of)

    def _discard(self, service: ServiceName, leases: Sequence[int]) -> None:
        """Stops counting instances toward self-preservation, which may end it."""
        tracked = self._services[service]
        if not tracked.self_preservation.idle:
            tracked.held.discard(leases)
            self._apply_decision(
                service, tracked.self_preservation.discard(leases, tracked.covered)
            )

    def _update_settings(self, service: ServiceName) -> None:
        """Adopts a service's current settings, and releases instances that they do not cover."""
        tracked, settings = self._services[service], self._catalog.settings(service)
        if settings is not tracked.self_preservation.settings:
            tracked.self_preservation.settings = settings
            self._release_uncovered(service)

    def _release_uncovered(self, service: ServiceName) -> None:
        tracked = self._services[service]
        uncovered = [each for each in tracked.self_preservation.missed if not tracked.covers(each)]
        self._todo.update(dict.fromkeys(uncovered))
        self._liveness.release(uncovered, self._member.clock(), removed=False)
        self._discard(service, uncovered)

    def _drop_if_idle(self, service: ServiceName) -> None:
        tracked = self._services[service]
        if tracked.self_preservation.idle:
            self._active.pop(service, None)
            if not tracked.total:
                del self._services[service]

    def _tracked(self, service: ServiceName) -> _TrackedService:
        tracked = self._services.get(service)
        if tracked is None:
            tracked = self._services[service] = _TrackedService(
                SelfPreservation(self._catalog.settings(service))
            )
        return tracked

    def _resume(self, service: ServiceName, record_fields: Any) -> None:
        """Resumes self-preservation that the previous leader activated."""
        tracked = self._tracked(service)
        self._update_settings(service)
        until_ms = _time_ms(record_fields.get("until"))
        # The hold includes the instances that were marked DOWN in the window that started it.
        settings = tracked.self_preservation.settings
        first_ms = _time_ms(record_fields.get("since")) - int(settings.window_s * 1000)
        held = [
            entry.lease
            for entry in self._catalog.entries(service)
            if self._names.get(entry.lease) == entry.name
            and (instance := entry.instance) is not None
            and (instance.stale or (instance.silent and instance.changed_ms >= first_ms))
        ]
        # The deadline is on the previous leader's clock. The local clock may be ahead of it,
        # whereas log time tends to lag.
        now_ms = min(self._member.wall_ms(), self._member.machine.clock_ms)
        left_s = min(max(0.0, (until_ms - now_ms) / 1000), settings.hold_s)
        tracked.self_preservation.resume(held, self._member.clock() + left_s)
        self._hold(service, held)
        self._active[service] = None
        self._written[service] = b""
        if record_fields.get("state") == CONFIRMED:
            self._apply_decision(service, tracked.self_preservation.confirm())
        self._release_uncovered(service)

    def _changed(self, deltas: Sequence[Delta]) -> None:
        """Handles catalog changes."""
        for delta in deltas:
            before, after = delta.before, delta.after
            if self._active:
                self._request_review(delta.name.of)
            if before is not None and (after is None or after.lease != before.lease):
                self._untrack(before.lease, before.name)
            if after is not None and after.lease and not self._is_own_write(after):
                previous_entries = self._pending.setdefault(after.name, [])
                if before is not None:
                    previous_entries.append(before)
                if before is None or after.lease != before.lease:
                    self._has_work.set()

    def _is_own_write(self, entry: CatalogEntry) -> bool:
        """Returns whether an entry is the result of the batch that this manager is writing.

        If it is, the entry gets the instance that the manager already has, which saves parsing it.
        Such an entry needs no processing, because any later event has put its lease in `_todo`.
        """
        new_state = self._new_states.pop(entry.lease, None)
        if new_state is None or new_state[0] != entry.value:
            return False
        entry.set_instance(new_state[1])
        return True

    async def _process_pending(self) -> None:
        """Processes new and changed instances, yielding to the event loop periodically.

        Parsing is deferred to this point because thousands can be committed together. Their
        deadlines start here instead of at the commit, which adds about `EXPIRY_WAKE_S`.
        """
        for number, name in enumerate(list(self._pending), 1):
            previous_entries = self._pending.pop(name, [])
            entry = self._catalog.entry(name)
            if entry is not None:
                self._track(entry)
                self._handle_reregistration([*previous_entries, entry])
            if number % limits.WRITE_SLICE_ITEMS == 0:
                await asyncio.sleep(0)

    # ---- deadlines -------------------------------------------------------------------------

    def _tick(self) -> None:
        """Processes due deadlines and advances self-preservation."""
        now = self._member.clock()
        due = self._liveness.due(now, limits.DEADLINES_PER_ITERATION)
        missed: dict[ServiceName, list[int]] = {}
        for lease in due.silent:
            self._todo[lease] = None
            missed.setdefault(self._names[lease].of, []).append(lease)
        for service, leases in missed.items():
            self._update_settings(service)
            tracked = self._services[service]
            if covered := [lease for lease in leases if tracked.covers(lease)]:
                self._active[service] = None
                self._apply_decision(
                    service, tracked.self_preservation.record_missed(covered, now, tracked.covered)
                )
                if not tracked.self_preservation.engaged and now >= tracked.lookahead_until:
                    self._look_ahead(service, now + limits.SELF_PRESERVATION_LOOKAHEAD_S)
        self._overdue.update(dict.fromkeys(due.overdue))
        if now >= self._next_check:
            self._next_check = now + limits.EXPIRY_TICK_S
            self._check_services(now)

    def _look_ahead(self, service: ServiceName, until: float) -> None:
        """Predicts whether self-preservation will start by the time `until`.

        If it will, the first instances that miss their heartbeats are not marked DOWN yet, so that
        they can be held together with the rest.
        """
        tracked = self._services[service]
        missing = len(tracked.self_preservation.missed)
        for entry in self._catalog.entries(service):
            if tracked.covers(entry.lease) and self._liveness.will_miss(entry.lease, until):
                missing += 1
        tracked.lookahead_until = until
        tracked.expects_hold = too_many(
            missing, tracked.covered, tracked.self_preservation.settings
        )

    def _awaits_hold(self, lease: int) -> bool:
        """Returns whether an instance that missed its heartbeat is probably about to be held."""
        name = self._names.get(lease) if self._active else None
        if name is None:
            return False
        tracked = self._services[name.of]
        return (
            tracked.expects_hold
            and self._member.clock() < tracked.lookahead_until
            and tracked.covers(lease)
            and self._liveness.is_silent(lease)
        )

    def _must_wait(self, lease: int) -> bool:
        """Returns whether an instance's write must stay in its queue for now."""
        return self._awaits_hold(lease) or self._has_stale_record(lease)

    def _check_services(self, now: float) -> None:
        """Applies settings, operators' decisions and timeouts to self-preservation."""
        for service in list(self._active):
            alerted = self._services[service]
            self._update_settings(service)
            self._apply_operator_action(service, alerted.self_preservation)
            self._apply_decision(service, alerted.self_preservation.tick(now))
            self._drop_if_idle(service)
        if not self._preparing:
            # A write with an unknown outcome can create a record after self-preservation has ended.
            for service in self._catalog.self_preservation:
                if not self._is_engaged(service):
                    self._dirty_records[service] = None

    def _apply_operator_action(
        self, service: ServiceName, self_preservation: SelfPreservation
    ) -> None:
        """Lifts self-preservation if its record was deleted, or confirms it if the record is
        confirmed."""
        if not self_preservation.engaged or service not in self._written:
            return
        record = self._catalog.self_preservation.get(service)
        if record is None:
            self._apply_decision(service, self_preservation.lift())
        elif record.fields.get("state") == CONFIRMED:
            self._apply_decision(service, self_preservation.confirm())

    def _apply_decision(self, service: ServiceName, decision: Decision | None) -> None:
        """Applies a self-preservation decision for a service."""
        if self._services[service].self_preservation.engaged:
            self._dirty_records[service] = None
        if decision is None:
            return
        kind, leases = decision
        self._dirty_records[service] = None
        if kind is DecisionKind.ENGAGED:
            self._services[service].expects_hold = False
            leases += self._hold_unwritten(service)
        if kind.ends:
            self._todo.update(dict.fromkeys(leases))
            self._services[service].held = HeldInstances()
            _LOG.warning(
                "self-preservation ended for service %s (%s); released %d held instances",
                service,
                kind.value,
                len(leases),
            )
            confirmed = kind is DecisionKind.CONFIRMED
            if confirmed:
                self._confirmed.update(leases)
            self._liveness.release(leases, self._member.clock(), removed=confirmed)
        else:
            if kind is DecisionKind.ENGAGED:
                _LOG.warning(
                    "self-preservation activated for service %s: holding %d of %d instances that "
                    "missed their heartbeats together",
                    service,
                    len(leases),
                    self._services[service].covered,
                )
            self._hold(service, leases)

    def _hold(self, service: ServiceName, leases: Sequence[int]) -> None:
        """Suspends the removal of instances. The next review decides how they are marked."""
        self._liveness.hold(leases)
        for lease in leases:
            self._overdue.pop(lease, None)
        self._services[service].held.add(leases, self._member.clock())
        self._request_review(service)

    def _request_review(self, service: ServiceName) -> None:
        if self._is_engaged(service):
            self._services[service].held.needs_review = True
            self._unreviewed[service] = None
            self._has_work.set()

    def _review_held(self) -> None:
        """Queues the writes that mark held instances as stale or DOWN."""
        now = self._member.clock()
        for service in list(self._unreviewed):
            tracked = self._services.get(service)
            if tracked is None or not tracked.held.needs_review:
                del self._unreviewed[service]
            elif now >= tracked.review_at:
                entries = self._catalog.entries(service)
                tracked.review_at = now + len(entries) * limits.HOLD_REVIEW_S
                healthy = (
                    (entry.lease, entry.instance)
                    for entry in entries
                    if entry.instance is not None and entry.instance.routable
                )
                writable = tracked.held.review(healthy, self._liveness.is_late)
                self._todo.update(dict.fromkeys(writable))

    def _hold_unwritten(self, service: ServiceName) -> tuple[int, ...]:
        """Extends a new hold to the instances that are silent but have not been marked DOWN yet.

        Such an instance's write has been delayed, or an earlier hold has just released it. Clients
        must not see it go DOWN while self-preservation is active. An instance that has been silent
        for very long, because its writes keep failing, is not included. Repeated holds could
        otherwise postpone its removal forever.
        """
        tracked = self._services[service]
        self_preservation = tracked.self_preservation
        settings = self_preservation.settings
        since = self._member.clock() - settings.window_s - settings.hold_s - limits.HOLD_AGAIN_S
        unwritten = tuple(
            entry.lease
            for entry in self._catalog.entries(service)
            if self._liveness.missed_after(entry.lease, since)
            and self._names[entry.lease] == entry.name
            and tracked.covers(entry.lease)
            and self._heartbeat_state(entry.lease) is HeartbeatState.SILENT
            and entry.instance is not None
            and not entry.instance.silent
        )
        self_preservation.also_hold(unwritten)
        return unwritten

    def _heartbeat_state(self, lease: int) -> HeartbeatState:
        """Returns an instance's heartbeat state."""
        if not self._liveness.is_silent(lease):
            return HeartbeatState.BEATING
        if lease in self._services[self._names[lease].of].self_preservation:
            return HeartbeatState.HELD
        return HeartbeatState.CONFIRMED if lease in self._confirmed else HeartbeatState.SILENT

    # ---- writing ---------------------------------------------------------------------------

    async def _keep_log_time(self) -> None:
        """Keeps log time close to the members' clocks while this member is the leader."""
        member = self._member
        while True:
            delay_s = limits.EXPIRY_TICK_S
            try:
                if not self._preparing:  # `_resume` needs the previous leader's time.
                    await _update_log_time(member, member.term, bool(self._catalog.services))
            # This can keep failing until an operator upgrades a member, so retry slowly.
            except EtcdError as error:
                _LOG.warning("cannot update the time of the service history: %s; retrying", error)
                delay_s = limits.CLOCK_STEP_S
            await asyncio.sleep(delay_s)

    async def _run(self) -> None:
        """Runs the reconciliation loop until this member loses leadership."""
        while True:
            if not await self._reconcile():
                await self._wait_for_work()

    async def _reconcile(self) -> bool:
        """Processes changes and deadlines, and writes some results. Returns True if there may be
        more to write."""
        self._has_work.clear()
        if self._preparing:
            await self._prepare()
        await self._indexer.wait_ready()
        await self._process_pending()
        # Collect all due instances first, because self-preservation depends on their number.
        self._tick()
        while self._liveness.has_due(self._member.clock()):
            await asyncio.sleep(0)
            self._tick()
        self._review_held()
        return await self._write()

    async def _wait_for_work(self) -> None:
        """Waits for the next deadline, a new or recovered instance, or the next tick."""
        now = self._member.clock()
        wake_at = self._liveness.next_due(
            now + limits.EXPIRY_TICK_S, limits.DEADLINES_PER_ITERATION
        )
        if await wait_event(self._has_work, max(wake_at - now, limits.EXPIRY_SLEEP_MIN_S)):
            await asyncio.sleep(limits.EXPIRY_WAKE_S)

    async def _write(self) -> bool:
        """Proposes pending writes. Returns True if there may be more.

        Deletions go in separate entries, because they succeed even when the database is full.
        """
        more = await self._propose(self._deletions())
        return await self._propose(self._puts()) or more

    async def _propose(self, source: Iterator[tuple[int, BatchItem | None]]) -> bool:
        """Proposes one batch from (lease, item) pairs. Returns True if the batch was full.

        An item of None means that the lease needs no write.
        """
        items: list[BatchItem] = []
        leases: list[int] = []
        size = 0
        full = False
        for number, (lease, item) in enumerate(source, 1):
            if number % limits.WRITE_SLICE_ITEMS == 0:
                await asyncio.sleep(0)
            if item is None:
                continue
            items.append(item)
            leases.append(lease)
            size += len(item.key) + len(item.value)
            full = len(items) >= limits.WRITE_BATCH_ITEMS or size >= limits.WRITE_BATCH_BYTES
            if full:
                break
        if not items:
            return False
        in_flight = self._in_flight = set(leases)
        self._deferred.clear()
        try:
            response = await submit_health(self._member, items, if_term=self._member.term)
        except EtcdError:
            in_flight.clear()
            for lease, item in zip(leases, items, strict=True):
                self._requeue(lease, item)
            raise
        finally:
            in_flight.clear()
            self._new_states.clear()
        for lease, item, outcome in zip(leases, items, response.outcomes, strict=True):
            if outcome.failure is not BatchFailure.NONE:
                self._requeue(lease, item)
            elif not lease and item.action == BatchAction.PUT_KEEP:
                self._written[service_of_key(item.key, SELF_PRESERVATION_PREFIX)] = item.value
        return full

    def _requeue(self, lease: int, item: BatchItem) -> None:
        """Requeues an item whose write failed or has an unknown outcome.

        Removals need no requeuing, because they become due again.
        """
        if not lease:
            self._dirty_records[service_of_key(item.key, SELF_PRESERVATION_PREFIX)] = None
        elif item.action == BatchAction.PUT_KEEP and lease in self._names:
            self._todo[lease] = None
            if lease in self._deferred and not self._defer(lease, self._member.clock()):
                # The write did not mark the instance DOWN, so the request that extended the lease
                # has nothing to undo. Count the extension as a heartbeat.
                self.renewed((lease,), self._member.clock())

    def _deletions(self) -> Iterator[tuple[int, BatchItem | None]]:
        """Yields the pending deletions, dequeuing each as it is consumed."""
        for service in list(self._dirty_records):
            if not self._is_engaged(service):
                del self._dirty_records[service]
                self._written.pop(service, None)
                if service in self._catalog.self_preservation:
                    yield (
                        0,
                        BatchItem(self_preservation_key(service), ANY_REVISION, BatchAction.DELETE),
                    )
        # An instance confirmed as gone becomes DOWN first, unless an alarm could reject that write.
        down_first = self._confirmed if not self._member.machine.alarms else ()
        for lease in _dequeue(self._overdue):
            if (lease in self._todo and lease in down_first) or self._must_wait(lease):
                self._overdue[lease] = None
            else:
                yield lease, self._removal_item(lease)

    def _puts(self) -> Iterator[tuple[int, BatchItem | None]]:
        """Yields the pending puts, with None for state that is already up to date."""
        now_ms = self._member.wall_ms()
        for service in list(self._dirty_records):
            if self._is_engaged(service):
                del self._dirty_records[service]
                yield 0, self._record_item(service, now_ms)
        for lease in _dequeue(self._todo):
            if self._must_wait(lease):
                self._todo[lease] = None
            else:
                yield lease, self._heartbeat_item(lease, now_ms)

    def _is_engaged(self, service: ServiceName) -> bool:
        tracked = self._services.get(service)
        return tracked is not None and tracked.self_preservation.engaged

    def _has_stale_record(self, lease: int) -> bool:
        """Returns whether the service's self-preservation has ended, but its record still exists.

        The record must be deleted before any of the service's instances is written.
        """
        name = self._names.get(lease) if self._dirty_records else None
        return (
            name is not None
            and name.of in self._dirty_records
            and name.of in self._catalog.self_preservation
            and not self._is_engaged(name.of)
        )

    def _heartbeat_item(self, lease: int, now_ms: int) -> BatchItem | None:
        """Returns the write that stores an instance's heartbeat state, or None if none is
        needed."""
        entry = self._processed_entry(lease)
        if entry is None or entry.instance is None:
            return None
        state = self._heartbeat_state(lease)
        if state is HeartbeatState.HELD:
            held = self._services[entry.name.of].held
            if held.is_unmarked(lease):
                return None
            if held.is_down(lease):
                state = HeartbeatState.SILENT
        after = after_heartbeat_state(entry.instance, state, now_ms)
        if after is entry.instance:
            return None
        value = encode(after, VALUE_BYTES_MAX + HEARTBEAT_STATE_BYTES)
        self._new_states[lease] = (value, after)
        return BatchItem(
            instance_key(entry.name),
            entry.revision,
            BatchAction.PUT_KEEP,
            value,
            reason=after.reason.line,
        )

    def _removal_item(self, lease: int) -> BatchItem | None:
        """Returns the write that removes an overdue instance, and stops renewals of its lease."""
        entry = self._processed_entry(lease)
        if (
            entry is None
            or entry.instance is None
            or self._heartbeat_state(lease) is HeartbeatState.HELD
        ):
            return None
        self._member.leases.mark_expiring((lease,))
        reason = expired(entry.instance, confirmed=lease in self._confirmed).line
        return BatchItem(
            instance_key(entry.name), entry.revision, BatchAction.DELETE, reason=reason
        )

    def _entry(self, lease: int) -> CatalogEntry | None:
        """Returns the current entry for a lease, or None."""
        name = self._names.get(lease)
        entry = self._catalog.entry(name) if name is not None else None
        return entry if entry is not None and entry.lease == lease else None

    def _processed_entry(self, lease: int) -> CatalogEntry | None:
        """Like `_entry`, but returns None while a change to the instance is unprocessed.

        That change may count as a heartbeat. The instance is evaluated again once it has been
        processed.
        """
        entry = self._entry(lease)
        return None if entry is None or entry.name in self._pending else entry

    def _record_item(self, service: ServiceName, now_ms: int) -> BatchItem | None:
        """Returns the write that updates a service's self-preservation record, if one is needed."""
        tracked = self._services[service]
        self_preservation = tracked.self_preservation
        record = self._catalog.self_preservation.get(service)
        before = record.fields if record is not None else {}
        if service in self._written and (record is None or before.get("state") == CONFIRMED):
            return None  # An operator ended it; the next tick handles that.
        left_ms = int((self_preservation.until - self._member.clock()) * 1000)
        record_fields = {
            "since": before.get("since") or rfc3339(now_ms),
            "until": before.get("until") or rfc3339(now_ms + left_ms),
            "silent": self_preservation.held_count,
            "of": tracked.covered,
            "held_by": self._member.config.name,
            "state": _HOLDING,
        }
        value = json.dumps(record_fields, sort_keys=True, separators=(",", ":")).encode()
        if self._written.get(service) == value:
            return None
        expected = record.revision if record is not None else ABSENT
        return BatchItem(self_preservation_key(service), expected, BatchAction.PUT_KEEP, value)


def _dequeue(queue: OrderedDict[int, None]) -> Iterator[int]:
    """Removes and yields the leases that are queued now. The queue may change in between."""
    for _ in range(len(queue)):
        if not queue:
            return
        yield queue.popitem(last=False)[0]


def _time_ms(field: object) -> int:
    """Parses a time in a self-preservation record, or returns 0 if it is invalid."""
    try:
        return milliseconds(str(field))
    except ValidationError:
        return 0


def _is_silent(entry: CatalogEntry) -> bool:
    instance = entry.instance
    return instance is not None and (instance.silent or instance.stale)


# ---- log time ------------------------------------------------------------------------------------
# Log time is the replicated clock that dates the service history. It follows the latest clock of
# any proposer, so one clock that is far ahead would freeze it until real time catches up. If that
# happens, or the leader finds that its own clock would cause it, the leader enables the feature
# `CLOCK_CORRECTION` and sets log time. From then on, log time makes large jumps only to the median
# of the members' clocks.


async def _update_log_time(member: Member, term: int, has_instances: bool) -> None:
    """Advances log time if it is behind the members' clocks, or corrects it if it is far ahead."""
    features, step_ms = member.maintenance.features, limits.CLOCK_STEP_S * 1000
    is_enabled = CLOCK_CORRECTION in member.machine.features
    behind_ms = member.wall_ms() - member.machine.clock_ms
    is_jump = is_enabled and behind_ms > JOURNAL_STEP_MAX_MS
    is_step = behind_ms >= step_ms and (has_instances or member.machine.journal_records)
    if is_step or is_jump or behind_ms < -JOURNAL_STEP_MAX_MS:
        # Log time may have followed this member's own clock, so every step asks the others.
        median_ms = await median_clock_ms(member, member.machine.clock_ms)
        behind_ms, payload = median_ms - member.machine.clock_ms, median_ms.to_bytes(8)
        is_fast = member.wall_ms() > median_ms + JOURNAL_STEP_MAX_MS
        is_due = behind_ms >= step_ms if is_enabled else is_fast
        if is_due or behind_ms < -JOURNAL_STEP_MAX_MS:
            await features.demand(CLOCK_CORRECTION)
            await awaited(partial(member.write, CommandKind.SET_CLOCK, payload, term=term))
        elif is_step and not is_jump:
            await member.kv.write_batch_async([], if_term=term)
        else:  # Only this member's clock is wrong.
            await asyncio.sleep(limits.CLOCK_RETRY_S)
