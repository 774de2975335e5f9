"""Cluster-run health checks, for instances that no agent or client library keeps registered.

    /kvstore/checkers/<member> (leased) ─► participating members ─► one is assigned per instance
    assigned member ─► probes ─► writes the results that differ from the stored ones
                    └► sends heartbeats for as long as the instance is registered

Invariants:

1. Participating members hold a leased key, so all members see the same set at the same revision. A
   crashed member drops out after `CHECKER_TTL_S`; a stopping member deletes its key.
2. The assigned member sends heartbeats regardless of the results. A failed check makes an instance
   DOWN but does not remove it.
3. Two members briefly checking the same instance is harmless, because writing a known result is a
   no-op. An unchecked instance is not, so each member re-evaluates the assignment on every change.
4. Any client that may register an instance can choose targets; see
   `kvstore.model.checks.target_policy`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from kvstore.base.extension import instance_rules
from kvstore.base.network.listeners import outgoing_connection_limit
from kvstore.base.timestamps import rfc3339
from kvstore.errors import EtcdError
from kvstore.model.checks.limits import CONCURRENCY
from kvstore.model.checks.probes import Prober, Target
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.spec import Check, distinct, explicit_address
from kvstore.model.checks.target_policy import Network, TargetPolicy, is_loopback
from kvstore.model.checks.thresholds import CheckStatus, ProbeResult, ThresholdState
from kvstore.model.instances import Instance, Status, results_of
from kvstore.model.limits import REASON_CHARS_MAX
from kvstore.model.names import (
    CHECKERS_PREFIX,
    EXTENDED_CHECKERS_PREFIX,
    TLS_CHECKERS_PREFIX,
    InstanceName,
    ValidationError,
    checker_key,
)
from kvstore.registry import limits
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog import Catalog, CatalogEntry, Delta
from kvstore.registry.changes import InstanceUpdate
from kvstore.registry.health.reserve import submit_health
from kvstore.registry.health.secrets import decrypt_check, encrypt_checks, has_secrets
from kvstore.registry.lifecycle import after_result
from kvstore.registry.service import RegistryService
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.statemachine import ANY_REVISION, MEMBER, BatchAction, BatchItem

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


_LOG = logging.getLogger(__name__)
_HAS_CHECKS: Final = b'checks":'
"""Values without this substring need not be parsed. It matches every field that stores checks."""
_BAD_FIRST: Final = (Status.DOWN, Status.STARTING, Status.DEGRADED, Status.UP)


def responsible(name: InstanceName, members: Collection[int]) -> int:
    """Returns the ID of the member that checks this instance, or 0 if there are no members.

    Rendezvous hashing gives every member the same result. When a member leaves, its instances are
    spread over the others and no other assignment changes.
    """
    key = "/".join(name).encode()

    def score(member: int) -> tuple[bytes, int]:
        return blake2b(key, digest_size=8, salt=member.to_bytes(8, "big")).digest(), member

    return max(members, key=score, default=0)


class _Assignment:
    """The check state of an instance assigned to this member."""

    def __init__(self, entry: CatalogEntry, instance: Instance) -> None:
        self.name = entry.name
        self.lease = entry.lease
        self.ttl_s = instance.ttl_s
        self.checks = distinct(instance.checks)
        self.target = Target(instance.address, instance.port)
        self.beat_at = 0.0
        stored = _stored(instance)
        reported = instance.reported, ""
        self.states = [
            ThresholdState(_check_status(stored.get(check.title, reported)[0]))
            for check in self.checks
        ]
        if any(rules.trusts_first_result(instance) for rules in instance_rules(instance.extra)):
            self.states = [
                state
                if check.title in stored
                else replace(state, streak=check.healthy_after, good=True)
                for check, state in zip(self.checks, self.states, strict=True)
            ]
        self.results: list[ProbeResult | None] = [None] * len(self.checks)
        """Each check's latest result. Until a check first passes, this explains why the instance is
        starting, and is replaced only every `unhealthy_after` failures."""
        self.is_new = not stored
        """Whether the instance has no stored results yet."""

    def matches(self, instance: Instance) -> bool:
        """Returns whether the running checks still apply, because none of the fields they use has
        changed."""
        return (self.lease, self.ttl_s, self.checks, self.target) == (
            instance.lease,
            instance.ttl_s,
            distinct(instance.checks),
            (instance.address, instance.port),
        )

    def apply(
        self, status: Status, result: dict[str, str], text: str, instance: Instance, now_ms: int
    ) -> Instance:
        """Applies a result, unless the instance has been replaced since these checks started."""
        if not self.matches(instance):
            return instance
        return after_result(instance, status, result, text[:REASON_CHARS_MAX], now_ms)

    def record(self, index: int, state: ThresholdState, probe_result: ProbeResult) -> None:
        """Records a probe result."""
        self.states[index] = state
        waits = state.status is CheckStatus.STARTING
        if not waits or not (state.good or state.streak % self.checks[index].unhealthy_after):
            self.results[index] = probe_result

    def unstored_results(self, instance: Instance) -> list[tuple[Check, Status, ProbeResult]]:
        """Returns the results that are not stored yet, worst first, because the worst determines
        the status.

        A new instance receives traffic only after every check has passed once. Until then, the
        results explain the delay.
        """
        every = list(zip(self.checks, self.states, self.results, strict=True))
        starts = any(state.status is CheckStatus.STARTING for state in self.states)
        if starts and any(probe_result is None for _, _, probe_result in every):
            return []
        stored = _stored(instance)
        record = []
        for check, state, probe_result in every:
            if probe_result is None:
                continue
            status = Status(state.status.value)
            if starts and status is not Status.UP:
                status = Status.STARTING  # DEGRADED would make the instance routable
            before, reason = stored.get(check.title, (None, ""))
            summary_changed = status is Status.STARTING and reason != probe_result.summary
            if summary_changed or before is not status:
                record.append((check, status, probe_result))
        return sorted(record, key=lambda each: _BAD_FIRST.index(each[1]))


def _stored(instance: Instance) -> dict[str, tuple[Status, str]]:
    """Returns the stored status and summary of each of an instance's checks, by name."""
    return {
        each.name: (each.status, each.output.partition("\n")[0])
        for each in results_of(instance.check)
        if each.status is not None
    }


def _output(check: Check, result: ProbeResult, member: str) -> str:
    """Returns the output to store. If a loopback address is unreachable, explains whose it is."""
    host, _ = explicit_address(check.probe) or ("", 0)
    if result.good or result.summary.startswith("HTTP ") or not is_loopback(host):
        return f"{result.summary}\n{result.output}".rstrip()
    return (
        f"{result.summary}\nMember {member} ran this check, so {host} is that member's host. To "
        "check another host, use the service's address, or only a port such as :8080."
    )


def _check_status(status: Status) -> CheckStatus:
    """Returns the initial status for a check taken over from another member."""
    try:
        return CheckStatus(status.value)
    except ValueError:
        return CheckStatus.STARTING


class HealthChecker:
    """Runs the checks assigned to one member. Call `start` and `stop`."""

    def __init__(
        self,
        member: Member,
        catalog: Catalog,
        service: RegistryService,
        networks: Sequence[Network],
        methods: Sequence[str],
    ) -> None:
        """`networks` and `methods` are the allowed target networks and HTTP methods."""
        self._member = member
        self._catalog = catalog
        self._service = service
        self._prober = Prober(TargetPolicy(networks, methods))
        self._supervisor = member.supervisor.scope("health checks")
        self._scheduler = Scheduler(
            self._prober,
            concurrency=outgoing_connection_limit(CONCURRENCY),
            start_task=partial(self._supervisor.start, "probes"),
        )
        self._checked: dict[InstanceName, None] = {}
        """Every instance with checks, whichever member it is assigned to."""
        self._assignments: dict[InstanceName, _Assignment] = {}
        self._pending: dict[InstanceName, None] = {}
        """New or changed instances that have not been processed yet."""
        self._members: frozenset[int] = frozenset()
        """The members that held a checker key at the last assignment."""
        self._lease = 0
        """The lease of this member's checker keys, or 0 if they must be written."""
        self._beat_at = 0.0
        self._dirty: dict[InstanceName, None] = {}
        self._woken = asyncio.Event()
        """Set when there are results to write."""
        self._unencrypted: dict[InstanceName, None] = {}
        """The instances assigned to this member that were stored with readable secrets."""
        self._indexer = catalog.follow("health checks", self._changed)

    @property
    def _keys(self) -> list[bytes]:
        """The keys that announce that this member runs checks. Only 1.1.0 reads the last two."""
        prefixes = CHECKERS_PREFIX, TLS_CHECKERS_PREFIX, EXTENDED_CHECKERS_PREFIX
        return [checker_key(self._member.member_id, prefix) for prefix in prefixes]

    def start(self) -> None:
        """Starts participating in health checking."""
        self._indexer.start()
        self._supervisor.start("assignments", self._run)
        self._supervisor.start("results", self._write_results)
        self._supervisor.start("secrets", self._encrypt_stored)

    async def stop(self) -> None:
        """Stops checking and deletes the checker keys, so that other members take over
        immediately."""
        self._indexer.stop()
        await self._supervisor.stop()
        await self._scheduler.close()
        await self._prober.close()
        if self._lease:
            with contextlib.suppress(EtcdError, TimeoutError):
                async with asyncio.timeout(limits.CHECKER_LEAVE_S):
                    await self._member.kv.write_batch_async(
                        [BatchItem(key, ANY_REVISION, BatchAction.DELETE) for key in self._keys]
                    )

    # ---- participation -------------------------------------------------------------------

    async def _run(self) -> None:
        await self._indexer.wait_ready()
        while True:
            if not self._lease and not self._member.cluster.is_learner:
                await self._join()
            await self._rebalance()
            self._beat()
            await asyncio.sleep(limits.CHECKING_TICK_S)

    async def _join(self) -> None:
        lease = self._member.leases.new_id()
        name = self._member.config.name.encode()
        own, *features = self._keys
        begin, join = BatchAction.PUT_NEW_LEASE, BatchAction.PUT_LEASE
        await submit_health(
            self._member,
            [
                BatchItem(own, ANY_REVISION, begin, name, lease, limits.CHECKER_TTL_S),
                *(BatchItem(key, ANY_REVISION, join, name, lease) for key in features),
            ],
        )
        self._lease = lease

    # ---- assignment ----------------------------------------------------------------------

    def _changed(self, deltas: Sequence[Delta]) -> None:
        """Queues the changed instances that have or had checks."""
        for delta in deltas:
            name = delta.name
            if name in self._checked or (
                delta.after is not None and _HAS_CHECKS in delta.after.value
            ):
                self._pending[name] = None

    async def _rebalance(self) -> None:
        """Starts and stops checks to match the current assignment, yielding to the event loop
        periodically."""
        members = self._catalog.checkers
        if members != self._members:
            _LOG.info("members that run checks: %s", ", ".join(f"{m:x}" for m in sorted(members)))
            self._members = members
            self._pending.update(self._checked)
        for number, name in enumerate(list(self._pending), 1):
            self._pending.pop(name, None)
            self._consider(name)
            if number % limits.WRITE_SLICE_ITEMS == 0:
                await asyncio.sleep(0)

    def _consider(self, name: InstanceName) -> None:
        """Starts or stops an instance's checks, depending on whether it is assigned to this
        member."""
        entry = self._catalog.entry(name)
        instance = entry.instance if entry is not None and entry.owned else None
        if entry is None or instance is None or not instance.checks:
            self._checked.pop(name, None)
            self._stop_checks(name)
            return
        self._checked[name] = None
        assignment = self._assignments.get(name)
        if not self._is_responsible(instance):
            self._stop_checks(name)
        elif assignment is None or not assignment.matches(instance):
            self._stop_checks(name)
            self._start_checks(_Assignment(entry, instance))
        elif assignment.unstored_results(instance):
            self._mark_dirty(name)

    def _is_responsible(self, instance: Instance) -> bool:
        return responsible(instance.name, self._catalog.checkers) == self._member.member_id

    def _start_checks(self, assignment: _Assignment) -> None:
        self._assignments[assignment.name] = assignment
        if any(map(has_secrets, assignment.checks)):
            self._unencrypted[assignment.name] = None
        for index, stored in enumerate(assignment.checks):
            check = stored
            with contextlib.suppress(ValidationError):  # its probes fail and give the reason
                check = decrypt_check(stored, assignment.name, self._member.users.state.check_key)
            # Stagger instances taken over from another member, but check a new one soon.
            spread_s = limits.FIRST_CHECK_S if assignment.is_new else check.interval_s
            self._scheduler.add(
                (assignment.name, index),
                check,
                assignment.target,
                partial(self._on_result, assignment, index),
                tally=assignment.states[index],
                first_after_s=spread_s * random.random(),
            )

    def _stop_checks(self, name: InstanceName) -> None:
        self._unencrypted.pop(name, None)
        assignment = self._assignments.pop(name, None)
        if assignment is not None:
            for index in range(len(assignment.checks)):
                self._scheduler.remove((name, index))

    # ---- secrets ---------------------------------------------------------------------------

    async def _encrypt_stored(self) -> None:
        """Encrypts the secrets that were stored before there was a key, or through another API."""
        PRINCIPAL.set(MEMBER)
        users = self._member.users
        await users.keep_protected()
        while True:
            for name in list(self._unencrypted):
                try:
                    await self._service.update(
                        name, lambda instance, _: encrypt_checks(instance, users.state.check_key)
                    )
                except EtcdError as error:
                    _LOG.info("cannot encrypt the check secrets of %s: %s; retrying", name, error)
                    break
                except ValueError as error:
                    _LOG.warning("cannot encrypt the check secrets of %s: %s", name, error)
                    self._unencrypted.pop(name, None)
            await asyncio.sleep(limits.CHECKING_RETRY_S)

    # ---- heartbeats ------------------------------------------------------------------------

    def _beat(self) -> None:
        """Renews the leases that are due: this member's checker keys and its assigned instances."""
        now = self._member.clock()
        due = [assignment for assignment in self._assignments.values() if now >= assignment.beat_at]
        for assignment in due:
            jitter = 1 + limits.CHECKING_JITTER * (2 * random.random() - 1)
            assignment.beat_at = now + assignment.ttl_s / limits.BEATS_PER_TTL * jitter
        own: list[int] = []
        if self._lease and now >= self._beat_at:
            self._beat_at = now + limits.CHECKER_TTL_S / limits.BEATS_PER_TTL
            own = [self._lease]
        size = limits.CHECKING_RENEWALS
        for start in range(0, max(len(due), len(own)), size):
            chunk = due[start : start + size]
            leases = own + [assignment.lease for assignment in chunk]
            done = partial(self._renewed, bool(own), chunk)
            self._member.leases.renew(Renewal(leases, permitted=True, wait=False), done)
            own = []

    def _renewed(
        self,
        with_own: bool,
        assignments: Sequence[_Assignment],
        ttls: list[int] | None,
        _error: EtcdError | None,
    ) -> None:
        if ttls is None:
            again_at = self._member.clock() + limits.CHECKING_RETRY_S
            self._beat_at = min(self._beat_at, again_at) if with_own else self._beat_at
            for assignment in assignments:
                assignment.beat_at = min(assignment.beat_at, again_at)
        elif with_own and not ttls[0]:
            self._lease = 0  # the lease expired and other members took over; join again

    # ---- results ---------------------------------------------------------------------------

    def _on_result(
        self, assignment: _Assignment, index: int, state: ThresholdState, probe_result: ProbeResult
    ) -> None:
        """Handles a probe result."""
        assignment.record(index, state, probe_result)
        entry = self._catalog.entry(assignment.name)
        if (
            entry is not None
            and entry.instance is not None
            and assignment.unstored_results(entry.instance)
        ):
            self._mark_dirty(assignment.name)

    def _mark_dirty(self, name: InstanceName) -> None:
        self._dirty[name] = None
        self._woken.set()

    async def _write_results(self) -> None:
        """Writes the results that differ from the stored ones, and retries failures."""
        PRINCIPAL.set(MEMBER)
        while True:
            while self._dirty:
                names = list(self._dirty)[: limits.CHECK_WRITE_CONCURRENCY]
                for name in names:
                    del self._dirty[name]
                succeeded = await asyncio.gather(*map(self._write_one, names))
                if not all(succeeded):
                    await asyncio.sleep(limits.CHECKING_RETRY_S)
            self._woken.clear()
            await self._woken.wait()

    def _if_responsible(self, update: InstanceUpdate, instance: Instance, now_ms: int) -> Instance:
        return update(instance, now_ms) if self._is_responsible(instance) else instance

    async def _write_one(self, name: InstanceName) -> bool:
        """Writes one instance's results. Returns False if the write must be retried."""
        assignment, entry = self._assignments.get(name), self._catalog.entry(name)
        if assignment is None or entry is None or entry.instance is None:
            return True
        for check, status, probe_result in assignment.unstored_results(entry.instance):
            result = {
                "name": check.title,
                "output": _output(check, probe_result, self._member.config.name),
                "checked_at": rfc3339(self._member.wall_ms()),
            }
            text = f"{check.title}: {probe_result.summary}"
            update = partial(assignment.apply, status, result, text)
            try:
                # A member that was partitioned has failed probes, and may have been replaced.
                await self._catalog.catch_up()
                await self._service.update(name, partial(self._if_responsible, update))
            except EtcdError as error:
                _LOG.info(
                    "cannot store the result of check %s of %s: %s; retrying",
                    check.title,
                    name,
                    error,
                )
                self._dirty[name] = None
                return False
            except ValueError as error:
                _LOG.warning(
                    "cannot store the result of check %s of %s: %s", check.title, name, error
                )
        return True
