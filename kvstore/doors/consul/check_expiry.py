"""Marks expired TTL checks as critical and deregisters services that stay critical.

    a TTL check's lease expires        ─► the check becomes critical
    critical for longer than allowed   ─► deregistration (DeregisterCriticalServiceAfter)

Every member that serves the Consul API does this, the leader first. The writes are idempotent, so a
second member finds nothing left to do.

The store records when a check became critical by the writer's wall clock. A wrong or jumping clock
must not deregister a live service, so each member measures the time on its monotonic clock from
when it observed the change. It trusts the stored time only for checks that were already critical
when it started.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable
from functools import partial
from typing import NamedTuple

from kvstore.doors.consul import limits
from kvstore.doors.consul.check_definitions import Definition
from kvstore.doors.consul.check_states import (
    EXPIRED,
    after_word,
    critical_since_ms,
    definitions_of,
    heartbeat_check,
)
from kvstore.doors.consul.registration import Registrar
from kvstore.doors.consul.view import View
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.errors import EtcdError
from kvstore.model.consul import node_of
from kvstore.model.instances import Instance
from kvstore.model.names import InstanceName, Invalid
from kvstore.registry.catalog import Entry
from kvstore.registry.rights import ASKER
from kvstore.store.node.users import MEMBER

__all__ = ("Keeping", "Overdue")

_LOG = logging.getLogger(__name__)


class Keeping:
    """Background task that expires checks on one member."""

    def __init__(self, surroundings: Surroundings, view: View, registrar: Registrar) -> None:
        self._member = surroundings.node
        self._registry = surroundings.registry
        self._view = view
        self._keys = view.keys
        self._registrar = registrar
        self._overdue = Overdue()
        self._missing: set[tuple[str, str]] = set()
        """Checks that had no lease in the previous sweep. One miss is not enough, because this
        member may not yet have seen a new service's lease."""

    async def run(self) -> None:
        """Runs until canceled."""
        ASKER.set(MEMBER)
        await self._view.settle()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.SWEEP_S):
                    await self._keys.lapse.wait()
            self._keys.lapse.clear()
            if not self._member.is_leader:
                await asyncio.sleep(limits.LAPSE_PAUSE_S)
            try:
                await self._heed()
                await self._sweep()
            except (EtcdError, Invalid) as error:
                _LOG.info("cannot expire Consul checks: %s; retrying", error)

    async def _heed(self) -> None:
        """Marks the checks whose leases just expired as critical."""
        await self._view.settle()
        while self._keys.lapsed:
            node, check_id = next(iter(self._keys.lapsed))
            entry = self._view.find_by_check(node, check_id)
            if entry is not None:
                await self._fail(entry, self._silent(entry))
            self._keys.lapsed.pop((node, check_id), None)

    async def _sweep(self) -> None:
        """Scans all checks with a TTL or a deregistration timeout, in case an expiry was missed."""
        for node in list(self._keys.nodes.values()):
            for check in node.checks:
                id_ = check.definition.id
                reported = not check.definition.ttl_s or self._keys.is_reported(node.name, id_)
                if not reported and check.status != "critical":
                    await self._registrar.say_of_node(node.name, id_, "critical", EXPIRED)
        missing = set()
        names = list(self._view.timed)
        async for name in in_turns(names):
            entry = self._registry.catalog.entry(name)
            if entry is None or entry.instance is None:
                continue
            if self._overdue.is_over(entry.instance, self._member.clock(), self._member.wall_ms()):
                await self._remove(entry)
                continue
            silent = self._silent(entry)
            on = node_of(entry.instance)
            missing |= {(on, check.id) for check in silent}
            await self._fail(entry, [each for each in silent if (on, each.id) in self._missing])
        self._missing = missing
        self._overdue.looked_at(names)

    def _silent(self, entry: Entry) -> list[Definition]:
        """Returns the service's expired TTL checks, excluding its heartbeat check."""
        instance = entry.known
        definitions = definitions_of(instance)
        heartbeat = heartbeat_check(instance, definitions)
        return [
            each
            for each in definitions
            if each.ttl_s
            and each.id != heartbeat
            and not self._keys.is_reported(node_of(instance), each.id)
        ]

    async def _fail(self, entry: Entry, silent: Iterable[Definition]) -> None:
        for check in silent:
            try:
                await self._registry.amend(entry.name, partial(_expired, check))
            except Invalid as error:  # the instance is already at the size limit
                _LOG.warning(
                    "%s: cannot mark expired check %r as critical: %s", entry.name, check.id, error
                )

    async def _remove(self, entry: Entry) -> None:
        """Deregisters a service unless it has changed since `entry` was read."""
        if self._registry.catalog.entry(entry.name) is entry:
            why = "critical for longer than DeregisterCriticalServiceAfter"
            await self._registry.deregister(entry.name, why, only_at=entry.revision)


def _expired(check: Definition, instance: Instance, now_ms: int) -> Instance:
    """Returns the instance with the expired check marked as critical."""
    return after_word(instance, check.id, "critical", EXPIRED, now_ms, heard=False)


class _Turned(NamedTuple):
    """The time at which a check became critical."""

    written_ms: int
    """Unix time according to the writer's clock."""
    at: float
    """The same time on this member's monotonic clock."""


class Overdue:
    """Tracks how long checks have been critical, as observed by one member."""

    def __init__(self) -> None:
        self._turned: dict[InstanceName, dict[str, _Turned]] = {}
        """Start times by instance and check ID."""
        self._begins = True
        """Whether this is the first sweep, in which checks may already have been critical for
        long."""

    def is_over(self, instance: Instance, now: float, wall_ms: int) -> bool:
        """Returns whether a check has been critical for longer than its deregistration timeout."""
        before = self._turned.pop(instance.name, {})
        turned: dict[str, _Turned] = {}
        over = False
        for check in definitions_of(instance):
            written_ms = critical_since_ms(instance, check) if check.after_s else None
            if written_ms is None:
                continue
            known = before.get(check.id)
            if known is None or known.written_ms != written_ms:
                age_s = max(0, wall_ms - written_ms) / 1000 if self._begins else 0.0
                known = _Turned(written_ms, now - age_s)
            turned[check.id] = known
            over = over or now - known.at > check.after_s
        if turned:
            self._turned[instance.name] = turned
        return over

    def looked_at(self, names: Collection[InstanceName]) -> None:
        """Records the end of a sweep over `names` and discards the state of all other instances."""
        self._begins = False
        for name in self._turned.keys() - names:
            del self._turned[name]
